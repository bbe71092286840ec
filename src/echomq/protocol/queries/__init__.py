"""Read-only inspection of jobs and queues."""
