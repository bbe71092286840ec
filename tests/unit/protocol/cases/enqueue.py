"""Cases for enqueuing jobs."""

from echomq.protocol import Duplicate, Enqueued, NewJob, Scheduled, UniqueKey, UniqueRule
from echomq.protocol.enqueue.calls import (
    enqueue,
    enqueue_at,
    enqueue_in,
    enqueue_many,
    enqueue_unique,
    find_known,
    genqueue,
    mark_resent,
    sweep_unique,
)
from tests.unit.protocol.cases.base import JOB, KEYS, OTHER_JOB, CallCase, call_case

__all__ = ["CASES"]

CASES: tuple[CallCase, ...] = (
    call_case(enqueue(KEYS, JOB, b"p"), "$ pending wake", (JOB, b"p"), (1, Enqueued(JOB)), (0, Duplicate(JOB))),
    call_case(enqueue(KEYS, JOB, b"p", max_attempts=4), "$ pending wake", (JOB, b"p", 4)),
    call_case(
        enqueue_many(KEYS, [NewJob(JOB, b"p"), NewJob(OTHER_JOB, b"q", 4, "red", -5)]),
        "pending .",
        (JOB.encode(), b"p", b"", b"", b"", OTHER_JOB.encode(), b"q", 4, b"red", b"-5"),
        ([1, 0], (Enqueued(JOB), Duplicate(OTHER_JOB))),
    ),
    call_case(
        genqueue(KEYS, JOB, b"p", lane="red"),
        "$ g:red:pending ring paused glimit gactive wake lanes",
        (JOB, b"p", b"red"),
        (1, Enqueued(JOB)),
        (0, Duplicate(JOB)),
    ),
    call_case(
        genqueue(KEYS, JOB, b"p", lane="red", max_attempts=4),
        "$ g:red:pending ring paused glimit gactive wake lanes",
        (JOB, b"p", b"red", 4),
    ),
    call_case(
        enqueue_in(KEYS, JOB, b"p", delay_ms=8),
        "$ schedule wake",
        (JOB, b"p", b"in", 8),
        (1, Scheduled(JOB)),
        (0, Duplicate(JOB)),
    ),
    call_case(enqueue_at(KEYS, JOB, b"p", at_ms=8, max_attempts=4), "$ schedule wake", (JOB, b"p", b"at", 8, 4)),
    call_case(enqueue_at(KEYS, JOB, b"p", at_ms=8, lane="red"), "$ schedule wake", (JOB, b"p", b"at", 8, b"", b"red")),
    call_case(
        enqueue_in(KEYS, JOB, b"p", delay_ms=8, lane="red", max_attempts=4),
        "$ schedule wake",
        (JOB, b"p", b"in", 8, 4, b"red"),
    ),
    call_case(
        enqueue_unique(KEYS, JOB, b"p", UniqueKey("k", period_ms=9)),
        "$ de:k unique schedule .",
        (JOB, b"p", b"", b"", b"", b"", b"k", b"finished", 9, b"", b""),
        (1, Enqueued(JOB)),
        (0, Duplicate(JOB)),
        (OTHER_JOB.encode(), Duplicate(OTHER_JOB)),
    ),
    call_case(
        enqueue_unique(KEYS, JOB, b"p", UniqueKey("k", UniqueRule.DEBOUNCE, 0, 9), lane="red", delay_ms=8, priority=2),
        "$ de:k unique schedule .",
        (JOB, b"p", b"", b"red", b"in", 8, b"k", b"debounce", 0, 9, b"2"),
        (1, Scheduled(JOB)),
    ),
    call_case(find_known(KEYS, [JOB, OTHER_JOB]), ".", (JOB, OTHER_JOB), ([0, 1], (OTHER_JOB,))),
    call_case(mark_resent(KEYS, [JOB, OTHER_JOB]), "resent", (JOB, OTHER_JOB), (2, 2)),
    call_case(sweep_unique(KEYS, recheck_ms=8), "unique .", (8, 100), (3, 3)),
)
