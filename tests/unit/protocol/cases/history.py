"""Cases for the job history."""

from echomq.protocol import Completed, Completion, Gone, Stale
from echomq.protocol.ack.calls import complete_recorded, complete_reported
from echomq.protocol.ack.records import Retention
from echomq.protocol.records import Updated
from echomq.protocol.results.calls import read_history, save_failures
from echomq.protocol.results.records import HistoryBatch, HistoryBatches
from tests.unit.protocol.cases.base import JOB, KEYS, OTHER_JOB, STALE, TOKEN, CallCase, call_case

_RETENTION = Retention(receipt_ttl_ms=4, max_jobs=5, max_bytes=6, max_age_ms=7)

CASES: tuple[CallCase, ...] = (
    call_case(
        complete_recorded(KEYS, [Completion(JOB, TOKEN)], b"r", _RETENTION),
        "active .",
        (4, 5, 6, 7, b"r", JOB, 3, b"", b""),
        ([b"completed"], (Completed(JOB),)),
    ),
    call_case(
        complete_reported(KEYS, [Completion(JOB, TOKEN, None, 8)], [b"half"], b"r", _RETENTION),
        "active .",
        (4, 5, 6, 7, b"r", JOB, 3, 8, b"", b"half"),
        ([b"completed"], (Completed(JOB),)),
    ),
    call_case(read_history(KEYS), "history", (100, b""), ([0, []], HistoryBatches((), None))),
    call_case(
        read_history(KEYS, limit=1, before=9, job_ids=[JOB]),
        "history",
        (1, 9, JOB.encode()),
        (
            [8, [[8, b" %b %b " % (JOB.encode(), OTHER_JOB.encode()), b"r"]]],
            HistoryBatches((HistoryBatch(8, (JOB, OTHER_JOB), b"r"),), 8),
        ),
    ),
    call_case(
        save_failures(KEYS, JOB, TOKEN, b"f"), "$", (3, b"f"), (1, Updated(JOB)), (-1, Gone(JOB)), (STALE, Stale(JOB))
    ),
)
