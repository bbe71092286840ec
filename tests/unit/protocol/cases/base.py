"""What a row of the table says, and the ids and replies that many rows have."""

from dataclasses import dataclass

from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token

__all__ = ["BASE", "JOB_GONE", "KEYS", "STALE", "J", "K", "Row", "T", "row"]

KEYS = QueueKeys("mail")
J = JobId.parse("JOB0JZGkP8smrw")
K = JobId.parse("JOB0JZGkP8smrx")
T = Token(3)
STALE = ErrorReply("EMQSTALE the token is not the current one")
JOB_GONE = ErrorReply("EMQSTALE job gone")


@dataclass(frozen=True, slots=True)
class Row:
    """A call, what is sent for it, and its replies with their answers."""

    call: Call[object]
    keys: tuple[bytes, ...]
    args: tuple[object, ...]
    answers: tuple[tuple[Reply, object], ...]

    def __str__(self) -> str:
        return self.call.transition.name


def key(name: str) -> bytes:
    return b"emq:{mail}:" + name.encode()


def row(call: Call[object], keys: str, args: tuple[object, ...], *answers: tuple[Reply, object]) -> Row:
    """`keys` are suffixes of the queue's base; `.` stands for the base itself, `$` for the job's row."""
    full = tuple(key(word.replace("$", f"job:{J}").removeprefix(".")) for word in keys.split())
    return Row(call, full, args, answers)


BASE = key("")
