"""The synchronous connector."""
