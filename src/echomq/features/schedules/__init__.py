"""Periodic tasks: declaring them, storing them and enqueueing their jobs on time."""
