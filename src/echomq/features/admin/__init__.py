"""What operators use to inspect and change jobs, queues and workers."""
