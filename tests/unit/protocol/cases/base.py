"""The `CallCase` type and the values that the cases share."""

from dataclasses import dataclass

from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token

__all__ = ["BASE", "JOB", "JOB_GONE", "KEYS", "OTHER_JOB", "STALE", "TOKEN", "CallCase", "call_case"]

KEYS = QueueKeys("mail")
JOB = JobId.parse("JOB0JZGkP8smrw")
OTHER_JOB = JobId.parse("JOB0JZGkP8smrx")
TOKEN = Token(3)
STALE = ErrorReply("EMQSTALE the token is not the current one")
JOB_GONE = ErrorReply("EMQSTALE job gone")


@dataclass(frozen=True, slots=True)
class CallCase:
    """A call, the keys and arguments it must send, and (reply, expected verdict) pairs."""

    call: Call[object]
    keys: tuple[bytes, ...]
    args: tuple[object, ...]
    verdicts: tuple[tuple[Reply, object], ...]

    def __str__(self) -> str:
        return self.call.transition.name


def key(name: str) -> bytes:
    return b"emq:{mail}:" + name.encode()


def call_case(call: Call[object], keys: str, args: tuple[object, ...], *verdicts: tuple[Reply, object]) -> CallCase:
    """Build a case. `keys` lists key suffixes, where `.` is the queue's base and `$` is the job's row."""
    full_keys = tuple(key(suffix.replace("$", f"job:{JOB}").removeprefix(".")) for suffix in keys.split())
    return CallCase(call, full_keys, args, verdicts)


BASE = key("")
