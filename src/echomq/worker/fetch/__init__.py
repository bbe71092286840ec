"""Claims jobs from the server.

`fetcher` contains the fetch loop. It uses `batching` to decide when and how much to fetch, and `idle` to wait while the
queue is empty. `slots` divides the slots among queues, and `prefetch` decides how many jobs may be claimed beyond them.
"""
