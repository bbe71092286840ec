"""The memory that records of the past take, and dropping the oldest of them."""
