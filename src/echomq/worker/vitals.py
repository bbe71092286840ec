"""The signs of life of a worker, for who judges from outside whether it is well, or has nothing left to do."""

from dataclasses import dataclass

__all__ = ["ConsumerHealth"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerHealth:
    """How the service of one queue stands. Instants are in ms of the worker's monotonic clock.

    `asked_ms` is when it last asked the server for jobs, 0 for never. `has_room` is whether it may ask for more: one
    whose slots are all taken does not, and is well. `is_idle` is whether the server had nothing to give when
    `answered_ms`, the last ask that was answered, was sent, and nothing runs or is still to be told. `crash` is what
    made a part of it crash, so that it is going down. `stuck` is how many of the worker's `slots` are kept by handlers
    that were given up and do not end: these do not count as running.
    """

    queue: str
    last_fetch_ms: int
    last_successful_fetch_ms: int
    has_capacity: bool
    is_idle: bool
    crash: str = ""
    stuck: int = 0
    slots: int = 1
