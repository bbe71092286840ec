"""Define, enqueue, fetch, run, acknowledge and wait for a job. See docs/architecture.md."""
