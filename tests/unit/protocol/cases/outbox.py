"""Cases for relaying the rows of a transactional outbox."""

from echomq.protocol.outbox.calls import finish_relay, relay
from echomq.protocol.outbox.records import MarkRule, NotRelayed, Relayed, StoredCall
from tests.unit.protocol.cases.base import JOB, KEYS, OTHER_JOB, CallCase

__all__ = ["CASES"]

_CALL = StoredCall("enqueue", [KEYS.job(JOB), KEYS.pending], [JOB.encode(), b"p"])

CASES: tuple[CallCase, ...] = (
    CallCase(
        relay(KEYS, JOB, _CALL, marker_id="b", previous="a", deadline_ms=9, mark=MarkRule.CREATED),
        (KEYS.base + b"relayed:b", KEYS.base + b"relayed:a", KEYS.job(JOB), KEYS.pending),
        (9, b"created", b"enqueue", JOB.encode(), b"p"),
        (
            (1, Relayed(is_first=True)),
            ([b"relayed", b""], Relayed(is_first=False)),
            ([b"relayed", b"cancelled"], Relayed(is_first=False, is_cancelled=True)),
            ([b"relayed", OTHER_JOB.encode()], Relayed(is_first=False, duplicate_of=OTHER_JOB)),
            ([b"late"], NotRelayed.LATE),
            ([b"blocked"], NotRelayed.BLOCKED),
            (0, NotRelayed.ID_TAKEN),
        ),
    ),
    CallCase(finish_relay(KEYS, ["a", "b"], caller_ms=7, ttl_ms=9), (KEYS.base,), (9, 7, b"a", b"b"), ((2, 2),)),
)
