"""`complete_recorded`, `read_history`, `save_failures` and receipts."""

import json
from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from echomq.protocol import Completed, Completion, Corrupt, Finished, Gone, Stale, Waiting
from echomq.protocol.ack.calls import complete_recorded, complete_reported
from echomq.protocol.ack.records import Retention
from echomq.protocol.attempt.calls import get_attempt_info
from echomq.protocol.attempt.records import AttemptInfo
from echomq.protocol.call import ErrorReply
from echomq.protocol.ids import JobId
from echomq.protocol.queues.calls import obliterate, pause
from echomq.protocol.records import Token, Updated
from echomq.protocol.results.calls import get_result, read_history, save_failures, watch_many
from echomq.protocol.results.records import HistoryBatch, HistoryBatches
from echomq.protocol.retention.calls import retention_policy
from echomq.protocol.retention.records import HistoryLimits, RetentionPolicy
from echomq.protocol.states import StoredState
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2, J3, J4, J5
from tests.support.state import HOUR, Entry, make_job_id

ONE, TWO = Token(1), Token(2)
RETENTION = Retention(receipt_ttl_ms=2 * HOUR, max_jobs=5000, max_bytes=10**8, max_age_ms=5 * HOUR)


def given_active(case: Case, *job_ids: JobId) -> None:
    seed = case.seed()
    for job_id in job_ids:
        seed.active(job_id, 1, expires=1)
    case.given(seed)


def complete(case: Case, job_ids: Sequence[JobId], records: bytes = b"r", /, **limits: int) -> None:
    items = [Completion(job_id, ONE) for job_id in job_ids]
    verdicts = case.body.run(complete_recorded(case.keys, items, records, replace(RETENTION, **limits)))
    assert verdicts == tuple(map(Completed, job_ids))


def stored_batches(case: Case) -> list[int]:
    """Return the numbers of the batches, after checking that the index and the stored values agree."""
    numbers = [batch.number for batch in case.body.run(read_history(case.keys)).batches]
    state = case.body.dump()
    assert {key for key in state if key.startswith(case.keys.history + b":")} == {
        b"%b:%d" % (case.keys.history, number) for number in numbers
    }
    assert len(state[case.keys.history].value if numbers else ()) == len(numbers)
    return numbers


def test_only_completed_jobs_are_recorded(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1).active(J2, 2, expires=1).corrupt_row(J4).active(J5, 1, expires=1)
    case.given(seed)
    items = [Completion(J1, TWO), *(Completion(job, ONE) for job in (J2, J3, J4)), Completion(J5, ONE, b"7", HOUR)]
    verdicts = case.body.run(complete_recorded(case.keys, items, b"details", RETENTION))
    assert verdicts == (Completed(J1), Stale(J2), Gone(J3), Corrupt(J4), Completed(J5))
    expected = seed.delete_job(J1).delete_job(J5).completed(2).state() | {
        case.keys.history: Entry("list", (b"1 2 236 2 236 %b %b " % (J1.encode(), J5.encode()),), 5),
        case.keys.history + b":1": Entry("string", b"details", 5),
        case.keys.base + b"receipts:" + J1.encode()[:9]: Entry("string", J1.encode()[9:] + b":2,", 2),
    }
    state = case.body.dump()
    assert state.pop(case.keys.job_result(J5)).kind == "hash"
    assert state == expected
    case.assert_no_change(read_history(case.keys), HistoryBatches((HistoryBatch(1, (J1, J5), b"details"),), None))
    case.assert_no_change(read_history(case.keys, job_ids=[J2]), HistoryBatches((), None))


def test_stored_limits_replace_those_of_the_caller(case: Case) -> None:
    given_active(case, J1, J2, J3)
    case.body.run(retention_policy(case.keys, RetentionPolicy(history=HistoryLimits(max_jobs=2, max_age_ms=9 * HOUR))))
    for job_id in (J1, J2, J3):
        complete(case, [job_id], max_jobs=1, max_bytes=1)
    assert stored_batches(case) == [3, 2]
    assert case.body.dump()[case.keys.history + b":3"] == Entry("string", b"r", 9)


def test_rejected_batch_writes_nothing(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1))
    case.assert_no_change(complete_recorded(case.keys, [Completion(J1, ONE)], b"r", RETENTION), (Stale(J1),))


def test_last_report_is_kept_only_with_a_stored_result(case: Case) -> None:
    seed, jobs = case.seed(), (J1, J2, J3, J4)
    for job_id in jobs:
        seed.active(job_id, 1, expires=1, progress=b"stored")
    case.given(seed)
    items = [Completion(J1, ONE, None, HOUR), Completion(J2, ONE, b"r", HOUR), Completion(J3, ONE)]
    unsent = [b"", b"unsent", b"unsent", b"unsent"]
    call = complete_reported(case.keys, [*items, Completion(J4, TWO, None, HOUR)], unsent, b"r", RETENTION)
    assert case.body.run(call) == (Completed(J1), Completed(J2), Completed(J3), Stale(J4))
    results = [case.body.run(get_result(case.keys, job_id)) for job_id in jobs[:3]]
    assert [each.progress for each in results if isinstance(each, Finished)] == [b"stored", b"unsent", None]
    assert not {case.keys.job_result(J3), case.keys.job_result(J4)} & case.body.dump().keys()


def test_unsent_report_is_published_only_for_the_holder_of_the_job(case: Case) -> None:
    seed = case.seed()
    for job_id in (J1, J2, J3):
        seed.active(job_id, 1, expires=1, progress=b"stored")
    case.given(seed)
    case.body.subscribe()
    items = [Completion(J1, ONE), Completion(J2, ONE), Completion(J3, TWO), Completion(J4, ONE)]
    case.body.run(complete_reported(case.keys, items, [b"", b"unsent", b"stale", b"gone"], b"r", RETENTION))
    events = [json.loads(message) for channel, message in case.body.published() if channel == case.keys.events]
    assert events == [{"event": "progress", "job": str(J2), "progress": "unsent"}]


def test_records_and_receipts_are_optional(case: Case) -> None:
    given_active(case, J1)
    complete(case, [J1], b"", receipt_ttl_ms=0)
    case.assert_state(case.seed().completed(1))


def test_receipt_confirms_completion_until_it_expires(case: Case) -> None:
    later = JobId.smallest_at(1_800_000_000_000)
    given_active(case, J1, later, J2)
    complete(case, [J1, later, J2], b"")
    finished = tuple(Finished(job_id, b"", 1, 0) for job_id in (J1, later, J2))
    assert case.body.run_exact(watch_many(case.keys, "me", [J1, later, J2, J3])) == (*finished, Gone(J3))
    assert case.body.run_exact(get_result(case.keys, J2)) == finished[2]
    case.assert_no_change(get_result(case.keys, J3), Gone(J3))
    case.body.advance(3)
    case.assert_no_change(get_result(case.keys, J2), Gone(J2))


def test_row_takes_precedence_over_receipt(case: Case) -> None:
    given_active(case, J1)
    complete(case, [J1])
    case.body.load(case.seed().pending(J1).state())
    case.assert_no_change(get_result(case.keys, J1), Waiting(J1, StoredState.PENDING, 0))


@pytest.mark.parametrize(
    ("limits", "kept"),
    [
        ({"max_jobs": 5}, [3, 2, 1]),
        ({"max_jobs": 4}, [3, 2]),
        ({"max_jobs": 2}, [3]),
        ({"max_jobs": 1}, []),
        ({"max_bytes": 450}, [3, 2]),  # 445 bytes, and 5 until the end of the step
        ({"max_bytes": 449}, [3]),
    ],
    ids=str,
)
def test_oldest_batches_are_dropped_beyond_a_limit(case: Case, limits: dict[str, int], kept: list[int]) -> None:
    given_active(case, J1, J2, J3, J4, J5)
    complete(case, [J1, J2])
    complete(case, [J3])
    complete(case, [J4, J5], **limits)
    assert stored_batches(case) == kept


@pytest.mark.parametrize("limit", [{"max_jobs": 66}, {"max_bytes": 66 * 215}], ids=str)
def test_limits_hold_between_trims(case: Case, limit: dict[str, int]) -> None:
    job_ids = [make_job_id(1000 + n) for n in range(70)]
    given_active(case, *job_ids)
    for count, job_id in enumerate(job_ids, start=1):
        complete(case, [job_id], **limit)  # One job is 215 bytes.
        if count > 64:
            assert 64 <= len(stored_batches(case)) <= 66


def test_large_limits_are_trimmed_before_more_batches_arrive_than_one_call_can_drop(case: Case) -> None:
    expired = b"250 250 250 1 1 %b " % J2.encode()
    case.given(case.seed().active(J1, 1, expires=1).list_items(case.keys.history, expired))
    complete(case, [J1], max_jobs=10**6)
    assert stored_batches(case) == [251]


def test_batches_expire_without_further_writes(case: Case) -> None:
    given_active(case, J1, J2, J3)
    complete(case, [J1], b"secret")
    case.body.advance(3)
    complete(case, [J2])
    case.body.advance(3)
    assert [batch.job_ids for batch in case.body.run(read_history(case.keys)).batches] == [(J2,)]
    assert b"secret" not in [entry.value for entry in case.body.dump().values()]
    complete(case, [J3], max_jobs=64)  # Every job begins a step, so the index is trimmed.
    assert stored_batches(case) == [3, 2]
    case.body.advance(6)
    case.assert_state(case.seed().completed(3))


def test_cursor_is_stable_while_batches_are_added_and_dropped(case: Case) -> None:
    given_active(case, J1, J2, J3, J4)
    for job_id in (J1, J2, J3):
        complete(case, [job_id])
    assert case.body.run(read_history(case.keys, limit=1)) == HistoryBatches((HistoryBatch(3, (J3,), b"r"),), 3)
    complete(case, [J4], max_jobs=3)
    assert case.body.run(read_history(case.keys, before=3)) == HistoryBatches((HistoryBatch(2, (J2,), b"r"),), None)
    assert case.body.run(read_history(case.keys, before=1)) == HistoryBatches((), None)


def test_reading_and_dropping_are_bounded(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).string(case.keys.history + b":1", b"r")
    entries = (b"%d %d %d 1 1 %b " % (n, n, n, make_job_id(1000 + n).encode()) for n in range(1, 1202))
    case.given(seed.list_items(case.keys.history, *entries))
    oldest = make_job_id(1001)
    assert case.body.run(read_history(case.keys, job_ids=[oldest])) == HistoryBatches((), 202)
    found = case.body.run(read_history(case.keys, job_ids=[oldest], before=202))
    assert found == HistoryBatches((HistoryBatch(1, (oldest,), b"r"),), None)
    complete(case, [J1], max_jobs=1)
    assert len(case.body.dump()[case.keys.history].value) == 202


def test_malformed_entries_are_dropped(case: Case) -> None:
    case.given(
        case.seed().active(J1, 1, expires=1).list_items(case.keys.history, b"", b"1 2 3", b"9" * 16 + b" 1 1 1 1 ")
    )
    case.assert_no_change(read_history(case.keys), HistoryBatches((), None))
    complete(case, [J1])
    assert stored_batches(case) == [1]


def test_foreign_keys_do_not_block_completion(case: Case) -> None:
    seed = case.seed().string(case.keys.history, b"x").list_items(case.keys.base + b"receipts:" + J1.encode()[:9], b"x")
    case.given(seed.copy().active(J1, 1, expires=1))
    complete(case, [J1])
    case.assert_state(seed.completed(1))
    case.assert_no_change(get_result(case.keys, J1), Gone(J1))


def test_obliterate_deletes_history_and_receipts(case: Case) -> None:
    given_active(case, J1)
    complete(case, [J1])
    case.body.run(pause(case.keys))
    case.body.run(obliterate(case.keys))
    case.assert_state({})


def test_failures_are_fenced_and_returned_to_the_next_attempt(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1))
    case.assert_no_change(save_failures(case.keys, J1, ONE, b"old"), Stale(J1))
    case.assert_no_change(save_failures(case.keys, J2, TWO, b"new"), Gone(J2))
    call = save_failures(case.keys, J1, TWO, b"new")
    case.assert_step(call, Updated(J1), case.seed().active(J1, 2, expires=1, failures=b"new"))
    assert isinstance(case.body.reply(with_args(call, 2, b"x" * 24577)), ErrorReply)
    case.assert_no_change(get_attempt_info(case.keys, [J1]), (AttemptInfo(J1, 0, failures=b"new"),))
