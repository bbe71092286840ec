"""The rows of how jobs come in."""

from echomq.protocol.records import Duplicate, Enqueued, NewJob, Scheduled
from echomq.protocol.transitions.enqueue import enqueue, enqueue_at, enqueue_in, enqueue_many, genqueue
from tests.unit.protocol.cases.base import KEYS, J, K, Row, row

__all__ = ["ROWS"]

ROWS: tuple[Row, ...] = (
    row(enqueue(KEYS, J, b"p"), "$ pending wake", (J, b"p"), (1, Enqueued(J)), (0, Duplicate(J))),
    row(enqueue(KEYS, J, b"p", max_attempts=4), "$ pending wake", (J, b"p", 4)),
    row(
        enqueue_many(KEYS, [NewJob(J, b"p"), NewJob(K, b"q", 4, "red")]),
        "pending .",
        (J, b"p", b"", b"", K, b"q", 4, b"red"),
        ([1, 0], (Enqueued(J), Duplicate(K))),
    ),
    row(
        genqueue(KEYS, J, b"p", lane="red"),
        "$ g:red:pending ring paused glimit gactive wake lanes",
        (J, b"p", b"red"),
        (1, Enqueued(J)),
        (0, Duplicate(J)),
    ),
    row(
        genqueue(KEYS, J, b"p", lane="red", max_attempts=4),
        "$ g:red:pending ring paused glimit gactive wake lanes",
        (J, b"p", b"red", 4),
    ),
    row(
        enqueue_in(KEYS, J, b"p", delay_ms=8),
        "$ schedule wake",
        (J, b"p", b"in", 8),
        (1, Scheduled(J)),
        (0, Duplicate(J)),
    ),
    row(enqueue_at(KEYS, J, b"p", at_ms=8, max_attempts=4), "$ schedule wake", (J, b"p", b"at", 8, 4)),
    row(enqueue_at(KEYS, J, b"p", at_ms=8, lane="red"), "$ schedule wake", (J, b"p", b"at", 8, b"", b"red")),
    row(
        enqueue_in(KEYS, J, b"p", delay_ms=8, lane="red", max_attempts=4),
        "$ schedule wake",
        (J, b"p", b"in", 8, 4, b"red"),
    ),
)
