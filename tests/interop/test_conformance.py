"""The base protocol's conformance scenarios for jobs without lanes, run on every implementation."""

import json

import pytest

from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import ServerError, ValidationError
from echomq.protocol import (
    Claimed,
    Completed,
    Dead,
    Duplicate,
    Empty,
    Enqueued,
    Gone,
    HasActiveJobs,
    Locked,
    NotDead,
    Paused,
    Scheduled,
    Stale,
)
from echomq.protocol.ack.calls import complete, delay, retry
from echomq.protocol.ack.records import Delayed
from echomq.protocol.attempt.calls import add_log, extend, extend_many, update_progress
from echomq.protocol.attempt.records import Extended, Logged, NotExtended
from echomq.protocol.call import ErrorReply
from echomq.protocol.claim.calls import claim, take
from echomq.protocol.claim.records import Taken
from echomq.protocol.enqueue.calls import enqueue, enqueue_in
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import remove, reprocess, update_data
from echomq.protocol.jobs.records import Removed, Reprocessed
from echomq.protocol.keys import VERSION_KEY
from echomq.protocol.maintenance.calls import promote, reap
from echomq.protocol.maintenance.records import PromotedMany, Reaped
from echomq.protocol.queries.calls import browse, counts, get_state, logs, metrics
from echomq.protocol.queries.records import Counts, Logs, Metrics
from echomq.protocol.queues.calls import drain, is_paused, obliterate, pause, resume
from echomq.protocol.queues.records import Obliterated
from echomq.protocol.records import Drained, Token, Updated
from echomq.protocol.states import CountName, SetName, StoredState
from tests.interop.foreign_client import ForeignClient
from tests.support.base_protocol import without_extensions
from tests.support.case import Case, with_args
from tests.support.connection import RawConnection
from tests.support.jobs import J1, J2, J3, J4
from tests.support.lua_body import LuaBody
from tests.support.servers import RealServer
from tests.support.state import HOUR

ONE, TWO = Token(1), Token(2)


def enqueue_all(case: Case, *jobs: JobId) -> None:
    for job in jobs:
        call = without_extensions(enqueue(case.keys, job, b"p"), case.keys)
        case.body.run(call)


def test_handshake_stores_protocol_version(real_server: RealServer) -> None:
    SyncConnector.connect(ConnectionOptions(url=real_server.url)).close()
    with RawConnection(real_server.unix_path) as connection:
        assert connection.execute("GET", VERSION_KEY) == b"echomq:3.0.0"


def test_new_row_has_base_fields(case: Case) -> None:
    enqueue_all(case, J1)
    row = case.body.dump()[case.keys.job(J1)].value
    assert row == {b"state": b"pending", b"attempts": b"0", b"payload": b"p"}


def test_duplicate_id_is_ignored(case: Case) -> None:
    enqueue_all(case, J1)
    case.assert_no_change(enqueue(case.keys, J1, b"other"), Duplicate(J1))


def test_non_job_id_is_rejected(case: Case) -> None:
    call = enqueue(case.keys, J1, b"p")
    case.assert_raises(with_args(call, b"ORD" + J1.encode()[3:], b"p"), ServerError, match="EMQKIND")


def test_jobs_are_ordered_by_id(case: Case) -> None:
    enqueue_all(case, J2, J3, J1)
    page = case.body.run(browse(case.keys, SetName.PENDING))
    assert [job.job_id for job in page.jobs] == [J3, J2, J1]


def test_claim_makes_job_active(case: Case) -> None:
    enqueue_all(case, J1)
    assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J1, b"p", ONE)
    assert case.body.run(get_state(case.keys, J1)) is StoredState.ACTIVE


def test_wrong_token_is_stale(case: Case) -> None:
    enqueue_all(case, J1)
    case.body.run(claim(case.keys, lease_ms=HOUR))
    case.assert_no_change(complete(case.keys, J1, TWO), Stale(J1))
    if isinstance(case.body, LuaBody):
        case.body.connection.execute("SCRIPT", "FLUSH")
    assert case.body.run(complete(case.keys, J1, ONE)) == Completed(J1)


def test_complete_deletes_job(case: Case) -> None:
    enqueue_all(case, J1)
    case.body.run(claim(case.keys, lease_ms=HOUR))
    case.assert_step(complete(case.keys, J1, ONE), Completed(J1), case.seed().completed(1))


def test_retried_job_is_claimed_again(case: Case) -> None:
    enqueue_all(case, J1)
    case.body.run(claim(case.keys, lease_ms=HOUR))
    call = retry(case.keys, J1, ONE, delay_ms=0, max_attempts=3, error="boom")
    case.assert_step(call, Scheduled(J1), case.seed().scheduled(J1, 1, due=0, last_error=b"boom"))
    assert case.body.run(promote(case.keys)) == PromotedMany(1, more=False)
    assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J1, b"p", TWO)


def test_last_failure_dead_letters_job(case: Case) -> None:
    enqueue_all(case, J1)
    case.body.run(claim(case.keys, lease_ms=HOUR))
    call = retry(case.keys, J1, ONE, delay_ms=0, max_attempts=1, error="boom")
    case.assert_step(call, Dead(J1), case.seed().dead(J1, 1, last_error=b"boom", died_at=0).failed(1))


def test_reap_recovers_expired_lease(case: Case) -> None:
    enqueue_all(case, J1)
    case.body.run(claim(case.keys, lease_ms=HOUR))
    case.body.advance(1)
    case.assert_step(reap(case.keys), Reaped((J1,), (), (), more=False), case.seed().pending(J1, 1).queued_wakeups(1))


def test_scheduled_job_waits_until_due(case: Case) -> None:
    assert case.body.run(enqueue_in(case.keys, J1, b"p", delay_ms=HOUR)) == Scheduled(J1)
    assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Empty()
    assert case.body.run(promote(case.keys)).count == 0
    case.body.advance(1)
    assert case.body.run(promote(case.keys)).count == 1
    assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J1, b"p", ONE)


@pytest.mark.parametrize("max_attempts", [1, 2, 5])
def test_job_is_retried_up_to_max_attempts(case: Case, max_attempts: int) -> None:
    enqueue_all(case, J1)
    for attempt in range(1, max_attempts + 1):
        assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J1, b"p", Token(attempt))
        verdict = case.body.run(
            retry(case.keys, J1, Token(attempt), delay_ms=0, max_attempts=max_attempts, error="boom")
        )
        assert verdict == (Scheduled(J1) if attempt < max_attempts else Dead(J1))
        assert case.body.run(promote(case.keys)).count == (1 if attempt < max_attempts else 0)


def test_counts(case: Case) -> None:
    case.given(case.seed().pending(J1).pending(J2).active(J3, 1, expires=1).dead(J4))
    assert case.body.run(counts(case.keys, ["pending", "active", "schedule", "dead"])) == Counts(
        {CountName.PENDING: 2, CountName.ACTIVE: 1, CountName.SCHEDULE: 0, CountName.DEAD: 1}
    )
    with pytest.raises(ValidationError):
        counts(case.keys, ["waiting"])


def test_state(case: Case) -> None:
    case.given(case.seed().pending(J1).scheduled(J2, due=1))
    assert case.body.run(get_state(case.keys, J1)) is StoredState.PENDING
    assert case.body.run(get_state(case.keys, J2)) is StoredState.SCHEDULED
    assert case.body.run(get_state(case.keys, J3)) is StoredState.ABSENT


def test_metrics(case: Case) -> None:
    enqueue_all(case, J1)
    case.body.run(claim(case.keys, lease_ms=HOUR))
    case.body.run(complete(case.keys, J1, ONE))
    assert case.body.run(complete(case.keys, J1, ONE)) == Gone(J1)
    assert case.body.run(metrics(case.keys, CountName.COMPLETED)) == Metrics(1, 0)


def test_dedup(echo: Case, foreign: ForeignClient) -> None:
    enqueue_all(echo, J1)
    foreign.connection.execute("SET", echo.keys.dedup("d"), J1, "NX", "PX", HOUR)
    assert foreign.connection.execute("GET", foreign.key("de:d")) == J1.encode()
    assert foreign.connection.execute("GET", foreign.key("de:absent")) is None


def test_queue_pause(case: Case) -> None:
    enqueue_all(case, J1)
    case.body.run(pause(case.keys))
    assert case.body.run(is_paused(case.keys)) is True
    case.assert_no_change(take(case.keys, lease_ms=HOUR, size=9), Paused())
    case.body.run(resume(case.keys))
    assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J1, b"p", ONE)


def test_drain(case: Case) -> None:
    seed = case.seed().active(J3, 1, expires=1)
    case.given(seed.copy().pending(J1).pending(J2))
    case.assert_step(drain(case.keys), Drained(2, more=False), seed)


def test_obliterate(case: Case) -> None:
    case.given(case.seed().paused().active(J1, 1, expires=1).pending(J2).scheduled(J3, due=1).dead(J4))
    case.assert_no_change(obliterate(case.keys), HasActiveJobs())
    cursor: str | None = None
    while (verdict := case.body.run(obliterate(case.keys, force=True, cursor=cursor))) != Obliterated():
        cursor = getattr(verdict, "cursor", None)
    case.assert_state(case.seed())


def test_update_data(case: Case) -> None:
    enqueue_all(case, J1)
    case.assert_step(update_data(case.keys, J1, b"new"), Updated(J1), case.seed().pending(J1, payload=b"new"))
    case.assert_no_change(update_data(case.keys, J2, b"new"), Gone(J2))


def test_update_progress(case: Case) -> None:
    enqueue_all(case, J1)
    case.body.subscribe()
    case.assert_step(update_progress(case.keys, J1, b"50"), Updated(J1), case.seed().pending(J1, progress=b"50"))
    ((channel, message),) = case.body.published()
    assert channel == case.keys.events
    assert json.loads(message) == {"event": "progress", "job": str(J1), "progress": "50"}
    case.assert_no_change(update_progress(case.keys, J2, b"50"), Gone(J2))


def test_job_logs(case: Case) -> None:
    enqueue_all(case, J1)
    verdicts = [case.body.run(add_log(case.keys, J1, line, keep=2)) for line in (b"a", b"b", b"c")]
    assert verdicts == [Logged(J1, 1), Logged(J1, 2), Logged(J1, 2)]
    case.assert_no_change(logs(case.keys, J1), Logs((b"b", b"c"), 2))
    case.assert_no_change(logs(case.keys, J2), Gone(J2))


def test_remove_job(case: Case) -> None:
    seed = case.seed().pending(J1).string(case.keys.dedup("d"), J1).pending(J2).string(case.keys.job_lock(J2), b"1")
    case.given(seed)
    case.assert_no_change(remove(case.keys, J2), Locked(J2))
    after = seed.copy().delete_job(J1).delete_key(case.keys.dedup("d"))
    case.assert_step(remove(case.keys, J1, dedup_id="d"), Removed(J1), after)


def test_reprocess_job(case: Case) -> None:
    case.given(case.seed().dead(J1, 3, last_error=b"e").pending(J2))
    case.assert_no_change(reprocess(case.keys, J2), NotDead(J2))
    after = case.seed().ready(J1, 3, revived_after=3).pending(J2).queued_wakeups(1)
    case.assert_step(reprocess(case.keys, J1), Reprocessed(J1), after)


def test_lock_extend(case: Case) -> None:
    enqueue_all(case, J1)
    case.body.run(claim(case.keys, lease_ms=HOUR))
    assert case.body.run(extend(case.keys, J1, ONE, lease_ms=3 * HOUR)) == Extended(J1)
    case.body.advance(2)
    case.assert_no_change(reap(case.keys), Reaped((), (), (), more=False))
    case.assert_no_change(extend(case.keys, J1, TWO, lease_ms=HOUR), Stale(J1))
    case.assert_no_change(extend(case.keys, J2, ONE, lease_ms=HOUR), Gone(J2))


def test_row_in_no_set_has_unknown_state(case: Case) -> None:
    case.given(case.seed().row(J1, state=b"pending"))
    assert case.body.run(get_state(case.keys, J1)) is StoredState.UNKNOWN


def test_extend_locks_batch(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).active(J2, 2, expires=1))
    call = extend_many(case.keys, [(J1, ONE), (J2, ONE), (J3, ONE)], lease_ms=2 * HOUR)
    case.assert_step(call, NotExtended((J2, J3)), case.seed().active(J1, 1, expires=2).active(J2, 2, expires=1))


def test_batch_claim(case: Case) -> None:
    enqueue_all(case, J3, J1, J2)
    verdict = case.body.run(take(case.keys, lease_ms=HOUR, size=2))
    assert verdict == Taken(
        (Claimed(J1, b"p", ONE), Claimed(J2, b"p", ONE)), more=True, full=False, due=False, wait_ms=0
    )
    assert len({job.at_ms for job in case.body.run_exact(browse(case.keys, SetName.ACTIVE)).jobs}) == 1


def test_batch_claim_short(case: Case) -> None:
    call = take(case.keys, lease_ms=HOUR, size=9)
    case.assert_no_change(call, Taken((), more=False, full=False, due=False, wait_ms=0))
    enqueue_all(case, J1)
    case.body.run(pause(case.keys))
    case.assert_no_change(call, Paused())
    case.body.run(resume(case.keys))
    assert case.body.run(call) == Taken((Claimed(J1, b"p", ONE),), more=False, full=False, due=False, wait_ms=0)


def test_batch_partial_failure(case: Case) -> None:
    enqueue_all(case, J1, J2, J3)
    case.body.run(take(case.keys, lease_ms=HOUR, size=3))
    case.body.run(retry(case.keys, J2, ONE, delay_ms=HOUR, max_attempts=3, error="e"))
    assert case.body.run(complete(case.keys, J1, ONE)) == Completed(J1)
    assert case.body.run(complete(case.keys, J3, ONE)) == Completed(J3)
    case.assert_state(case.seed().scheduled(J2, 1, due=1, last_error=b"e").completed(2))


def test_batch_delay(case: Case) -> None:
    enqueue_all(case, J1)
    case.body.run(take(case.keys, lease_ms=HOUR, size=1))
    assert case.body.run(delay(case.keys, J1, ONE, delay_ms=HOUR)) == Delayed(J1)
    case.assert_state(case.seed().scheduled(J1, 1, due=1))
    case.body.advance(1)
    case.body.run(promote(case.keys))
    assert case.body.run(claim(case.keys, lease_ms=HOUR)) == Claimed(J1, b"p", TWO)


def test_batch_delay_stale(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1))
    case.assert_no_change(delay(case.keys, J1, ONE, delay_ms=HOUR), Stale(J1))
    case.assert_no_change(delay(case.keys, J2, ONE, delay_ms=HOUR), Gone(J2))
    assert isinstance(case.body.reply(delay(case.keys, J2, ONE, delay_ms=HOUR)), ErrorReply)


def test_first_enqueue_returns_enqueued(case: Case) -> None:
    assert case.body.run(enqueue(case.keys, J1, b"p")) == Enqueued(J1)
