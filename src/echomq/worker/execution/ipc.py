"""What a worker and a process that runs its `cpu=True` tasks say to each other: frames of msgpack, never a pickle.

    worker                       process
    Order ──────────────────────►
          ◄────────────────────── Begun      (the module is imported, its time counts)
          ◄────────────────────── Say        (any number: progress, log, checkpoint)
    Told  ──────────────────────►
          ◄────────────────────── End

A frame is its length in 4 bytes, big-endian, and a message. What a process says carries the `number` of the order that
it is about, so that nothing it says late is taken for another job's.
"""

import dataclasses
from typing import Any, Final, Literal

import msgspec

from echomq.tasks import Backoff
from echomq.worker.outcome import Answered, Buried, Failed, Outcome, Postponed, Returned
from echomq.worker.stats import rss_bytes

__all__ = [
    "LENGTH_BYTES",
    "FromProcess",
    "RunRequest",
    "RunResult",
    "RunStarted",
    "UpdateReply",
    "UpdateRequest",
    "encode_frame",
    "length_of",
    "read_from_process",
    "read_to_process",
]

LENGTH_BYTES: Final = 4
MAX_FRAME_BYTES: Final = 256 * 1024 * 1024
"""The largest message. A length above it was written by somebody else."""

_OUTCOMES: Final = {each.__name__: each for each in (Answered, Returned, Failed, Postponed, Buried)}


class RunRequest(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Run this attempt. `module` and `qualname` say where the function stands, `spent` how many attempts count.

    The `number` is given as it is sent: from 1 on, for each process.
    """

    module: str
    qualname: str
    task: str
    queue: str
    job: str
    lane: str | None
    token: int
    spent: int
    payload: bytes
    checkpoint: bytes | None
    backoff: Backoff
    number: int = 0


class UpdateReply(msgspec.Struct, frozen=True, tag=True):
    """The answer to a `UpdateRequest`. `lost`: why the job is not this run's any more. `error`: why it could not be told."""

    lost: str | None = None
    error: str | None = None


class UpdateRequest(msgspec.Struct, frozen=True, tag=True):
    """Tell the server this about the job, and answer whether that was done."""

    number: int
    what: Literal["progress", "log", "checkpoint"]
    value: bytes


class RunStarted(msgspec.Struct, frozen=True, tag=True):
    """The task's time counts from here on: what it depends on is made now, and the function called.

    What comes before, the import of its module, is not its time.
    """

    number: int


class RunResult(msgspec.Struct, frozen=True, tag=True):
    """The run has ended: the name of an outcome and its fields.

    Then what the process is like after it: the memory that it uses, and whether it has its standard streams still.
    """

    number: int
    name: str
    fields: list[Any]
    rss_bytes: int
    has_streams: bool

    @classmethod
    def of(cls, number: int, outcome: Outcome, *, has_streams: bool) -> "RunResult":
        """Return what says that a run ended so, in this process."""
        return cls(number, type(outcome).__name__, list(dataclasses.astuple(outcome)), rss_bytes(), has_streams)

    @property
    def outcome(self) -> Outcome:
        """How the run ended. Raises `KeyError` and `TypeError` for what is no outcome of a process."""
        outcome: Outcome = _OUTCOMES[self.name](*self.fields)
        return outcome


FromProcess = RunStarted | UpdateRequest | RunResult

_encode: Final = msgspec.msgpack.Encoder().encode
read_from_process: Final = msgspec.msgpack.Decoder(FromProcess).decode
read_to_process: Final = msgspec.msgpack.Decoder(RunRequest | UpdateReply).decode


def length_of(head: bytes) -> int:
    """Return the length of the message behind these bytes. Raises `ValueError` for one that nobody sends."""
    length = int.from_bytes(head, "big")
    if length > MAX_FRAME_BYTES:
        raise ValueError(f"a message of {length} bytes is announced")
    return length


def encode_frame(message: RunRequest | UpdateReply | FromProcess) -> bytes:
    """Return a message as the bytes of its frame. Raises `ValueError` for one that is too large."""
    encoded = _encode(message)
    if len(encoded) > MAX_FRAME_BYTES:
        raise ValueError(f"{len(encoded)} bytes are too many to leave the process, {MAX_FRAME_BYTES} is the limit")
    return len(encoded).to_bytes(LENGTH_BYTES, "big") + encoded
