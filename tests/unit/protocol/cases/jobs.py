"""The rows of what jobs carry, where they are and how they ended."""

from echomq.protocol.records import (
    Absent,
    BrowsedJob,
    Corrupt,
    Counts,
    Failed,
    Finished,
    Gone,
    JobSummary,
    Logged,
    Logs,
    Metrics,
    Page,
    Stale,
    StoredJob,
    Updated,
    Waiting,
)
from echomq.protocol.states import CountName, JobState, SetName
from echomq.protocol.transitions.attempt import add_log, update_progress
from echomq.protocol.transitions.jobs import update_data
from echomq.protocol.transitions.queries import browse, counts, get_job, get_state, get_summaries, logs, metrics
from echomq.protocol.transitions.results import get_result, watch_job, watch_many
from tests.unit.protocol.cases.base import BASE, KEYS, STALE, J, K, Row, T, row

__all__ = ["ROWS"]

STORED = [
    b"state",
    b"odd",
    b"attempts",
    b"2",
    b"payload",
    b"\xff",
    b"died_at",
    b"7",
    b"last_error",
    b"\xff",
    b"lock",
    b"x",
]

ROWS: tuple[Row, ...] = (
    row(
        add_log(KEYS, J, b"l"),
        "$ $:logs",
        (b"l", 1000),
        (5, Logged(J, 5)),
        (-1, Gone(J)),
        (STALE, Stale(J)),
    ),
    row(add_log(KEYS, J, b"l", keep=None, token=T), "$ $:logs", (b"l", b"", 3)),
    row(
        browse(KEYS, SetName.ACTIVE, limit=2),
        "active",
        (2, b"", b"", b""),
        ([], Page(SetName.ACTIVE, (), None)),
        ([[J, b"7"]], Page(SetName.ACTIVE, (BrowsedJob(J, 7),), None)),
        (
            [[J, b"7"], [K, b"9007199254740991"]],
            Page(SetName.ACTIVE, (BrowsedJob(J, 7), BrowsedJob(K, 2**53 - 1)), BrowsedJob(K, 2**53 - 1)),
        ),
    ),
    row(
        browse(KEYS, SetName.DEAD, after=BrowsedJob(J, None)),
        "dead",
        (100, b"1", 0, J),
        ([[J, b"0"]], Page(SetName.DEAD, (BrowsedJob(J, None),), None)),
    ),
    row(browse(KEYS, SetName.SCHEDULE, newest_first=True, after=BrowsedJob(J, 8)), "schedule", (100, b"1", 8, J)),
    row(browse(KEYS, SetName.PENDING, newest_first=False), "pending", (100, b"", b"", b"")),
    row(
        browse(KEYS, SetName.PENDING, lane="red", limit=1),
        "g:red:pending",
        (1, b"1", b"", b""),
        ([[J, b"0"]], Page(SetName.PENDING, (BrowsedJob(J, None),), BrowsedJob(J, None))),
    ),
    row(
        counts(KEYS, ["failed", "dead", CountName.PENDING]),
        ". dead pending",
        (b"failed",),
        ([1, 2, 3], Counts({CountName.DEAD: 1, CountName.PENDING: 2, CountName.FAILED: 3})),
    ),
    row(counts(KEYS), ". pending active schedule dead", (b"completed", b"failed")),
    row(
        get_job(KEYS, J),
        "$",
        (),
        ([], Absent(J)),
        ([b"lock", b"x"], Absent(J)),
        (
            STORED,
            StoredJob(
                job_id=J,
                state=JobState.UNKNOWN,
                attempts=2,
                payload=b"\xff",
                last_error="\ufffd",
                died_at_ms=7,
                extra={b"lock": b"x"},
            ),
        ),
        (
            [b"attempts", b"2", b"checkpoint", b"\xff", b"cancel", b"\xff", b"watchers", b"me you"],
            StoredJob(
                job_id=J,
                state=JobState.UNKNOWN,
                attempts=2,
                payload=None,
                checkpoint=b"\xff",
                cancel_reason="\ufffd",
                watchers=("me", "you"),
            ),
        ),
    ),
    row(
        get_result(KEYS, J),
        "$ $:result",
        (),
        ([b"completed", b"r", b"3", b"99"], Finished(J, b"r", 3, 99)),
        ([b"dead", b"why", b"3"], Failed(J, "why", 3)),
        ([b"waiting", b"active", b"3"], Waiting(J, JobState.ACTIVE, 3)),
        ([b"waiting", b"odd", b"3"], Waiting(J, JobState.UNKNOWN, 3)),
        ([b"gone"], Gone(J)),
    ),
    row(
        get_state(KEYS, J),
        "pending active schedule dead $",
        (J,),
        *[(state.encode(), state) for state in JobState if state is not JobState.COMPLETED],
    ),
    row(
        logs(KEYS, J, start=4, count=2),
        "$ $:logs",
        (4, 2),
        ([b"logs", 9, [b"a", b"b"]], Logs((b"a", b"b"), 9)),
        ([b"gone"], Gone(J)),
    ),
    row(
        get_summaries(KEYS, [J, K], error_bytes=7, payload_bytes=8),
        ".",
        (7, 8, J, K),
        (
            [[b"2", b"red", b"99", b"\xff", b"\xff"], b"gone"],
            (JobSummary(J, 2, "red", 99, "\ufffd", b"\xff"), Gone(K)),
        ),
        ([[b"0", None, None, None, None], b"broken"], (JobSummary(J, 0), Corrupt(K))),
        ([b"gone"], (Gone(J),)),
    ),
    row(metrics(KEYS, CountName.FAILED), "metrics:failed metrics:failed:data", (), ([4, 0], Metrics(4, 0))),
    row(metrics(KEYS, CountName.COMPLETED), "metrics:completed metrics:completed:data", ()),
    row(
        watch_many(KEYS, "me", [J, K]),
        ".",
        (b"me", J, K),
        (
            [[b"completed", b"\xff", b"3", b"99"], [b"dead", b"\xff", b"2"]],
            (Finished(J, b"\xff", 3, 99), Failed(K, "\ufffd", 2)),
        ),
        ([[b"waiting", b"active", b"1"], [b"gone"]], (Waiting(J, JobState.ACTIVE, 1), Gone(K))),
        ([[b"waiting", b"", b"many"], [b"broken"]], (Corrupt(J), Corrupt(K))),
        ([[b"completed", b"r", b"", b""], [b"dead", b"", b"x"]], (Corrupt(J), Corrupt(K))),
        ([[b"gone"]], (Gone(J),)),
    ),
    row(watch_job(KEYS, "me", J), ".", (b"me", J), ([[b"gone"]], Gone(J)), ([[b"broken"]], Corrupt(J))),
    row(update_data(KEYS, J, b"p"), "$", (b"p",), (1, Updated(J)), (-1, Gone(J)), (STALE, Stale(J))),
    row(update_data(KEYS, J, b"p", token=T), "$", (b"p", 3)),
    row(
        update_progress(KEYS, J, b"50"),
        "$",
        (b"50", J, BASE),
        (1, Updated(J)),
        (-1, Gone(J)),
        (STALE, Stale(J)),
    ),
    row(update_progress(KEYS, J, b"50", token=T), "$", (b"50", J, BASE, 3)),
)
