"""Decides when a worker claims jobs and how many: slots, prefetching, batching and idle waits."""
