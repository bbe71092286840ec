"""The rows of how jobs that nobody holds move on or go away."""

from echomq.protocol.call import ErrorReply
from echomq.protocol.ids import JobId
from echomq.protocol.records import (
    AlreadyDead,
    Cancelled,
    CancelRequested,
    Gone,
    Locked,
    NotDead,
    NotScheduled,
    Promoted,
    PromotedMany,
    Purged,
    Reaped,
    Removed,
    Repaired,
    Reprocessed,
    ReprocessedMany,
    Rescheduled,
)
from echomq.protocol.transitions.jobs import cancel, promote_now, remove, reprocess, reprocess_many, reschedule
from echomq.protocol.transitions.maintenance import promote, purge, reap, repair
from tests.unit.protocol.cases.base import BASE, KEYS, J, K, Row, row

__all__ = ["ROWS"]

ROWS: tuple[Row, ...] = (
    row(
        promote(KEYS, limit=2),
        "schedule pending",
        (BASE, 2),
        (0, PromotedMany(0, more=False)),
        (2, PromotedMany(2, more=True)),
    ),
    row(
        promote_now(KEYS, J),
        "$ schedule .",
        (J,),
        ([b"promoted"], Promoted(J)),
        ([b"not_scheduled"], NotScheduled(J)),
        ([b"gone"], Gone(J)),
    ),
    row(
        purge(KEYS, age_ms=9),
        "dead .",
        (9, 100, b""),
        ([b"purged", 2, b""], Purged(2, None)),
        ([b"purged", 2, K], Purged(2, K)),
    ),
    row(purge(KEYS, age_ms=9, limit=3, after=J), "dead .", (9, 3, J)),
    row(
        reap(KEYS, limit=3),
        "active pending",
        (BASE, 3, b"", b"ids"),
        ([b"reaped", 0, [], [], []], Reaped((), (), (), more=False)),
        ([b"reaped", 3, [J], [K], [b"JOBghost"]], Reaped((J,), (K,), (JobId.from_server(b"JOBghost"),), more=True)),
    ),
    row(reap(KEYS, max_attempts=4), "active pending", (BASE, 100, 4, b"ids")),
    row(reap(KEYS, track_starts=True), "active pending", (BASE, 100, b"", b"ids", b"1")),
    row(
        remove(KEYS, J),
        "$ pending active schedule dead de:",
        (J, b""),
        (1, Removed(J)),
        (-1, Gone(J)),
        (ErrorReply("EMQLOCK a worker holds it"), Locked(J)),
    ),
    row(remove(KEYS, J, dedup_id="d"), "$ pending active schedule dead de:d", (J, b"d")),
    row(
        repair(KEYS),
        ".",
        (b"0", 1000),
        ([b"repaired", b"0", [J]], Repaired((J,), None)),
        ([b"repaired", b"17", []], Repaired((), "17")),
    ),
    row(repair(KEYS, cursor="17", budget=5), ".", (b"17", 5)),
    row(
        reprocess(KEYS, J),
        "$ dead pending",
        (J,),
        (1, Reprocessed(J)),
        (-1, Gone(J)),
        (ErrorReply("EMQSTATE it is not dead"), NotDead(J)),
    ),
    row(reprocess(KEYS, J, reset_attempts=True), "$ dead pending", (J, b"1")),
    row(
        reprocess_many(KEYS),
        "dead .",
        (100, b"", b""),
        ([b"reprocessed", 2, b""], ReprocessedMany(2, None)),
        ([b"reprocessed", 2, K], ReprocessedMany(2, K)),
    ),
    row(reprocess_many(KEYS, limit=3, after=J, reset_attempts=True), "dead .", (3, J, b"1")),
    row(reprocess_many(KEYS, skip_reasons=["cancelled", "expired"]), "dead .", (100, b"", b"", b"cancelled expired")),
    row(
        reschedule(KEYS, J, at_ms=8),
        "$ schedule wake",
        (J, b"at", 8),
        ([b"scheduled", b"9007199254740991"], Rescheduled(J, 2**53 - 1)),
        ([b"not_scheduled"], NotScheduled(J)),
        ([b"gone"], Gone(J)),
    ),
    row(
        cancel(KEYS, J, reason="é"),
        "$ pending active schedule dead .",
        (J, "é".encode()),
        ([b"cancelled"], Cancelled(J)),
        ([b"asked"], CancelRequested(J)),
        ([b"dead"], AlreadyDead(J)),
        ([b"gone"], Gone(J)),
        ([b"locked"], Locked(J)),
    ),
)
