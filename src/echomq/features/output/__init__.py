"""The chunks that a job emits while it runs, and their readers."""
