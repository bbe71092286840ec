"""How a program learns of the ends of its jobs: one wait for all of a loop, one for all threads."""

from echomq.client.results.async_waiter import AioResults
from echomq.client.results.sync_waiter import BlockingResults

__all__ = ["AioResults", "BlockingResults"]
