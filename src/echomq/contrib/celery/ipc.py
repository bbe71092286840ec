"""The messages between Celery's main process and its sidecar, one frame of `_utils/framing.py` each.

main process                sidecar
Setup       ------------->
<-------------  Ready
Settings    ------------->                  again whenever they change
<-------------  Run or Report
<-------------  Terminate       if an operator cancels the job
Reply       ------------->
Pause       ------------->                  until the next Settings, or for good
<-------------  Ping            every second
Pong        ------------->
"""

import os
from enum import StrEnum, auto
from io import FileIO
from typing import Any, Final, Literal

import msgspec

from echomq._utils.remote_errors import ExceptionInfo

MAX_REQUEST_BYTES: Final = 2**32 - 1
"""The most that a frame can hold. A request contains a whole task message, which can exceed the default limit."""
_OFFER_BYTES: Final = 8
_MAX_PIPE_BYTES: Final = 2**20  # A pipe holds 16 pages, of up to 64 KiB each.


class Offers:
    """A pipe with the numbers of the `Run` requests that Celery has yet to read. Both processes have both ends.

    Celery takes a number before it starts the task, and the sidecar takes it to withdraw the request. Only one of them
    can succeed, and neither waits for the other, so the sidecar can safely release the tasks of a frozen process.
    """

    def __init__(self, read_fd: int, write_fd: int) -> None:
        self.descriptors = (read_fd, write_fd)
        for descriptor in self.descriptors:
            os.set_blocking(descriptor, False)
        self._reader, self._writer = FileIO(read_fd), FileIO(write_fd, "w")  # eventlet makes `os.read` wait.

    def add(self, number: int) -> bool:
        """Offer a request. Return False if the pipe is full."""
        return bool(self._writer.write(number.to_bytes(_OFFER_BYTES)))

    def take(self) -> int | None:
        """Remove and return the oldest number, if there is one."""
        return int.from_bytes(data) if (data := self._reader.read(_OFFER_BYTES)) else None

    def take_all(self) -> list[int]:
        """Remove all numbers in one read. Between two reads, Celery could take a later one for a withdrawn request."""
        data = self._reader.read(_MAX_PIPE_BYTES) or b""
        return [int.from_bytes(data[start : start + _OFFER_BYTES]) for start in range(0, len(data), _OFFER_BYTES)]

    def close(self) -> None:
        """Close this process's ends."""
        self._reader.close()
        self._writer.close()


class _Message(msgspec.Struct, tag=True, omit_defaults=True):
    pass


class Setup(_Message):
    """How to create the worker. `app` is the import path of an `EchoMQ`, which replaces the next four fields."""

    app: str | None
    url: str
    namespace: str | None
    encryption_keys: str | tuple[str, ...] | None
    retention: str
    options: dict[str, Any]
    global_rate_limits: bool
    log_level: int
    offer_fds: tuple[int, int]
    is_prefork: bool


class TaskSettings(msgspec.Struct, frozen=True):
    """What the sidecar needs to know of a Celery task. `rate` is in starts per second, or 0."""

    acks_late: bool
    rate: float


class Settings(_Message):
    """The queues and tasks of the Celery worker, named as by `safe_name`, and the size of its pool."""

    queues: list[str]
    strict_priority: bool
    concurrency: int
    tasks: dict[str, TaskSettings]
    occupied: int = 0
    """The tasks in the pool that are not from this sidecar, such as those of a producer without the transport."""


class Pause(_Message):
    """Asks for no more tasks. `held` has the numbers of the `Run` requests that Celery keeps. It drops the others.

    After a final pause, the sidecar exits once every request has its reply.
    """

    held: set[int]
    is_final: bool


class Outcome(StrEnum):
    """What has become of a `Run`."""

    SUCCEEDED = auto()
    FAILED = auto()
    """The failure is final, and Celery has recorded it."""
    RETRIED = auto()
    """Celery has sent the retry as a new message."""
    REVOKED = auto()
    EXPIRED = auto()
    CRASHED = auto()
    """Its process has died, and its settings ask for a redelivery."""
    UNACKNOWLEDGED = auto()
    """It has failed without being acknowledged, at its hard limit or because its outcome could not be stored."""
    INTERRUPTED = auto()
    """A shutdown has cut it off, or it has asked for a redelivery itself."""
    NOT_STARTED = auto()
    """The worker has dropped it, or has failed to start it."""


class Reply(_Message):
    """The reply to the request with the same number."""

    number: int
    outcome: Outcome = Outcome.SUCCEEDED
    failure: ExceptionInfo | None = None
    retry_delay_s: float = 0
    must_not_repeat: bool = False
    """Whether a redelivery would do harm, should the worker die before it has acknowledged the job."""


class Ready(_Message):
    """Reports that the sidecar has loaded the application."""


class Run(_Message):
    """A request to run a task. `arguments` are those of its job."""

    number: int
    arguments: dict[str, str]
    is_first_claim: bool = True
    is_redelivered: bool = False
    """The task's `delivery_info["redelivered"]`. Returning to the queue for a rate limit does not count."""
    was_cut_off: bool = False
    """Whether an earlier attempt has started, although the task must only start once."""
    has_failed_before: bool = False
    """Whether the job was dead, and an operator has retried it."""
    pauses: int = 0
    """How many `Pause` messages the sidecar had received. If Celery has sent more, it ignores this request."""


class Report(_Message):
    """Asks Celery to update the result backend and send signals for a task that has ended outside of its pool."""

    number: int
    arguments: dict[str, str]
    kind: Literal["revoked", "cancelled", "unknown", "refused", "lost"]
    reason: str = ""
    has_failed_before: bool = False


class Terminate(_Message):
    """A request to terminate the task of a `Run`."""

    number: int


class Resize(_Message):
    """Passes on the concurrency that an operator has chosen."""

    concurrency: int


class Ping(_Message):
    """Asks whether Celery still reads requests."""


class Pong(_Message):
    """Confirms that Celery has read everything up to a `Ping`."""


class Log(_Message):
    """A log record, for Celery's handlers."""

    logger: str
    level: int
    text: str


ToSidecar = Settings | Reply | Pause | Pong
FromSidecar = Ready | Run | Report | Terminate | Resize | Ping | Log
