"""Cases for maintenance and job management."""

from echomq.protocol import AlreadyDead, Cancelled, CancelRequested, Gone, Locked, NotDead, NotScheduled
from echomq.protocol.call import ErrorReply
from echomq.protocol.clock.calls import ClockState, check_clock, record_jump, rewind_times
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import cancel, move_to_front, promote_now, remove, reprocess, reschedule
from echomq.protocol.jobs.records import (
    BehindBlocked,
    BehindOrdered,
    MovedToFront,
    Promoted,
    Removed,
    Reprocessed,
    Rescheduled,
    StateChanged,
)
from echomq.protocol.maintenance.calls import (
    find_due,
    index_lanes,
    lead_sweeps,
    list_features,
    promote,
    purge,
    reap,
    recount_lanes,
    repair,
    sweep_expired,
)
from echomq.protocol.maintenance.records import LanesIndexed, MiscountedLane, PromotedMany, Purged, Reaped, Repaired
from echomq.protocol.retention.calls import (
    drop_failures,
    drop_records,
    index_results,
    list_failures,
    measure_records,
    retention_policy,
)
from echomq.protocol.retention.records import (
    RETAINED_KINDS,
    Dropped,
    DroppedFailures,
    Failure,
    FailurePage,
    HistoryLimits,
    QueueMemory,
    RetentionPolicy,
)
from echomq.protocol.schedules.calls import rewind_schedule
from tests.unit.protocol.cases.base import BASE, JOB, KEYS, OTHER_JOB, CallCase, call_case

__all__ = ["CASES"]

CASES: tuple[CallCase, ...] = (
    call_case(
        promote(KEYS, limit=2),
        "schedule pending",
        (BASE, 2),
        (0, PromotedMany(0, more=False)),
        (2, PromotedMany(2, more=True)),
    ),
    call_case(
        move_to_front(KEYS, JOB, task="send"),
        "$ .",
        (JOB, b"send"),
        ([b"first"], MovedToFront(JOB)),
        ([b"behind_ordered"], BehindOrdered(JOB)),
        ([b"behind_blocked"], BehindBlocked(JOB)),
        ([b"state_changed"], StateChanged(JOB)),
        ([b"gone"], Gone(JOB)),
    ),
    call_case(
        promote_now(KEYS, JOB),
        "$ schedule .",
        (JOB,),
        ([b"promoted"], Promoted(JOB)),
        ([b"not_scheduled"], NotScheduled(JOB)),
        ([b"gone"], Gone(JOB)),
    ),
    call_case(
        purge(KEYS, age_ms=9),
        "dead .",
        (9, 100, b""),
        ([b"purged", 2, b""], Purged(2, None)),
        ([b"purged", 2, OTHER_JOB], Purged(2, OTHER_JOB)),
    ),
    call_case(purge(KEYS, age_ms=9, limit=3, after=JOB), "dead .", (9, 3, JOB)),
    call_case(
        reap(KEYS, limit=3),
        "active pending",
        (BASE, 3, b"", b"ids"),
        ([b"reaped", 0, [], [], []], Reaped((), (), (), more=False)),
        (
            [b"reaped", 3, [JOB], [OTHER_JOB], [b"JOBghost"]],
            Reaped((JOB,), (OTHER_JOB,), (JobId.from_server(b"JOBghost"),), more=True),
        ),
    ),
    call_case(reap(KEYS, max_attempts=4), "active pending", (BASE, 100, 4, b"ids")),
    call_case(reap(KEYS, max_crashes=2), "active pending", (BASE, 100, b"", b"ids", b"", 2)),
    call_case(
        remove(KEYS, JOB),
        "$ pending active schedule dead de:",
        (JOB, b""),
        (1, Removed(JOB)),
        (-1, Gone(JOB)),
        (ErrorReply("EMQLOCK a worker holds it"), Locked(JOB)),
    ),
    call_case(remove(KEYS, JOB, dedup_id="d"), "$ pending active schedule dead de:d", (JOB, b"d")),
    call_case(
        repair(KEYS),
        ".",
        (b"0", 1000),
        ([b"repaired", b"0", [JOB]], Repaired((JOB,), None)),
        ([b"repaired", b"17", []], Repaired((), "17")),
    ),
    call_case(
        index_lanes(KEYS),
        ".",
        (b"", 500),
        ([b"indexed", b"", 2], LanesIndexed(2, None)),
        ([b"indexed", b"5 - - ", 0], LanesIndexed(0, b"5 - - ")),
    ),
    call_case(index_lanes(KEYS, cursor=b"5 - - ", limit=5), ".", (b"5 - - ", 5)),
    call_case(
        recount_lanes(KEYS, max_active=7),
        ".",
        (7,),
        ([b"recounted", [[b"red", 2, 0]]], (MiscountedLane("red", 2, 0),)),
        ([b"skipped"], None),
    ),
    call_case(check_clock(KEYS), ".", (), ([9, 0, 0, 0, 0], ClockState(9, 0, False))),
    call_case(
        record_jump(KEYS, -5, total_ms=1, lease_ms=3),
        ".",
        (1, -5, 3),
        ([9, -4, 1, 8, -5], ClockState(9, -4, True, 8, -5)),
    ),
    call_case(rewind_times(KEYS), ".", (b"", 100), ([2, b""], (2, None)), ([0, b"1 5 a"], (0, b"1 5 a"))),
    call_case(rewind_schedule(KEYS, "n", due_ms=2, next_ms=1), "schedules:n schedules", (b"n", 2, 1), (1, 1)),
    call_case(sweep_expired(KEYS), ".", (100,), (4, 4)),
    call_case(index_results(KEYS, "t", ["a", "b"], size=9, ttl_ms=7), ".", (b"t", 7, 9, b"a b"), (9, 9)),
    call_case(
        measure_records(KEYS, budget=6),
        ".",
        (6,),
        (
            [1, 2, 3, 8, 4, 5, 6, [7] * 6, b"9", 1, [b"t", 4]],
            QueueMemory(
                {"history": 1, "charts": 2, "workflows": 3, "output": 8, "results": 4, "dead": 5},
                {"t": 4},
                6,
                dict.fromkeys(RETAINED_KINDS, 7),
                9,
                keeps_results=True,
            ),
        ),
    ),
    call_case(
        drop_records(KEYS, "results", keep_bytes=5),
        ".",
        (b"results", 5, 0),
        ([1, 2, [b"a"], b"t"], Dropped(1, 2, ("a",), "t")),
    ),
    call_case(
        list_failures(KEYS, "dead"),
        ".",
        (b"dead", b""),
        ([b"a", [7, b"a"], 5], FailurePage((Failure(7, "dead", b"a"),), b"a", 5)),
    ),
    call_case(
        drop_failures(KEYS, [Failure(7, "dead", b"a")], keep_bytes=5),
        ".",
        (5, 7, b"dead", b"a"),
        ([2, [[b"dead", b"a", b"x"], [b"workflows", b"b", b"w"]]], DroppedFailures(2, {"a": b"x"}, {"b": "w"})),
    ),
    call_case(
        retention_policy(KEYS, RetentionPolicy(5)),
        ".",
        (b"5", b"", b"", b""),
        ([None] * 4, None),
        ([b"forever", b"9", b"1 2 3", b"1"], RetentionPolicy("forever", 9, HistoryLimits(1, 2, 3), True)),
    ),
    call_case(find_due(KEYS), ".", (), ([], {}), ([b"leases", 5], {"leases": 5})),
    CallCase(lead_sweeps(None, "g", "a", ttl_ms=9), (b"{emq}:election:sweeps.g",), (b"a", 9), ((1, 1), (0, 0))),
    call_case(list_features(KEYS), ".", (), ([], ()), ([b"lanes", b"workflows"], ("lanes", "workflows"))),
    call_case(recount_lanes(KEYS, max_active=7, dry_run=True), ".", (7, b"1")),
    call_case(repair(KEYS, cursor="17", budget=5), ".", (b"17", 5)),
    call_case(
        reprocess(KEYS, JOB),
        "$ dead pending",
        (JOB,),
        (1, Reprocessed(JOB)),
        (-1, Gone(JOB)),
        (ErrorReply("EMQSTATE it is not dead"), NotDead(JOB)),
    ),
    call_case(reprocess(KEYS, JOB, reset_attempts=True), "$ dead pending", (JOB, b"1")),
    call_case(
        reschedule(KEYS, JOB, at_ms=8),
        "$ schedule wake",
        (JOB, b"at", 8),
        ([b"scheduled", b"9007199254740991"], Rescheduled(JOB, 2**53 - 1)),
        ([b"not_scheduled"], NotScheduled(JOB)),
        ([b"gone"], Gone(JOB)),
    ),
    call_case(
        cancel(KEYS, JOB, reason="é"),
        "$ pending active schedule dead .",
        (JOB, "é".encode()),
        ([b"cancelled"], Cancelled(JOB)),
        ([b"asked"], CancelRequested(JOB)),
        ([b"dead"], AlreadyDead(JOB)),
        ([b"gone"], Gone(JOB)),
        ([b"locked"], Locked(JOB)),
    ),
)
