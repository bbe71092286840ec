"""Concurrency limits, rate limits and ordering, for queues, lanes and tasks."""
