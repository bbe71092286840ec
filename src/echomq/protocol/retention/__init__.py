"""Measuring the memory that finished jobs leave in use, such as their results, and deleting the oldest data."""
