"""Decides when `worker.fetcher` claims jobs and how many: slots, prefetching, batching and idle waits."""
