"""Every way that a job ends, crossed with everything that depends on it. `ENDINGS` shows where they differ."""

from collections.abc import Callable
from typing import NamedTuple

import pytest

from echomq.protocol import (
    CancelRequested,
    Completion,
    Duplicate,
    Enqueued,
    Failed,
    Finished,
    Gone,
    HasActiveJobs,
    Locked,
    UniqueKey,
    UniqueRule,
)
from echomq.protocol.ack.calls import bury, complete, complete_many, retry
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import take
from echomq.protocol.enqueue.calls import enqueue_unique
from echomq.protocol.erasure.calls import erase
from echomq.protocol.gates.calls import admit, advance_gates, block, set_task_rule, sweep_gates
from echomq.protocol.gates.records import Admitted, EndedAttempt, LimiterMode, LimiterRule
from echomq.protocol.jobs.calls import cancel, remove
from echomq.protocol.jobs.records import Removed
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import gdrain
from echomq.protocol.maintenance.calls import promote, purge, reap
from echomq.protocol.moves.calls import begin_move, finish_move
from echomq.protocol.notices.calls import take_notices
from echomq.protocol.notices.records import DiscardReason, Subscription
from echomq.protocol.queries.calls import get_state, metrics
from echomq.protocol.queues.calls import drain, obliterate
from echomq.protocol.records import Token
from echomq.protocol.results.calls import decode_notification
from echomq.protocol.states import CountName, StoredState
from echomq.protocol.workflows.calls import deliver, pump
from echomq.protocol.workflows.records import InstructionBatch
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, PARENT, RED
from tests.support.state import HOUR, Seed

ONE = Token(1)
GATE = "ship:key"
IN_ORDER = LimiterRule(1, mode=LimiterMode.SKIP)
DEBOUNCED = UniqueKey("k", UniqueRule.DEBOUNCE)

PLACES: dict[str, Callable[[Seed], Seed]] = {
    "active": lambda seed: seed.active(J1, 1, expires=1),
    "expired": lambda seed: seed.active(J1, 1, expires=-1),
    "pending": lambda seed: seed.pending(J1),
    "lane": lambda seed: seed.pending(J1, group=RED.encode()),
    "scheduled": lambda seed: seed.scheduled(J1, 1, due=1),
    "parent": lambda seed: seed.awaiting_children(J1, 1).active(J3, 1, expires=1, parent=J1),
    "node": lambda seed: seed.pending(J1).row(J1, parent=PARENT, parent_queue=b"home", parent_policy=b"id"),
    "bad token": lambda seed: seed.pending(J1, b"x"),
    "bad counter": lambda seed: seed.active(J1, 1, expires=-1, unspent=b"x"),
}


class Ending(NamedTuple):
    """The calls that end J1 from one of `PLACES`, what its caller learns, and the notice and failures they leave."""

    place: str
    calls: Callable[[QueueKeys], list[Call[object]]]
    outcome: type[Finished | Failed | Gone]
    notice: DiscardReason | None = None
    failures: int = 0

    def seed(self, case: Case) -> Seed:
        return PLACES[self.place](case.seed()).row(J1, unique=b"k").string(case.keys.dedup("k"), J1)

    def run(self, case: Case) -> None:
        for call in self.calls(case.keys):
            case.body.run(call)


def cancel_node(keys: QueueKeys) -> Call[int]:
    instruction = f"cancel\0{PARENT}\0{J1}\0stop".encode()
    return deliver(keys, QueueKeys("home"), InstructionBatch(keys.wire_name, 1, (instruction,)))


REPORTED_ENDINGS = {
    "complete": Ending("active", lambda k: [complete(k, J1, ONE)], Finished),
    "complete in a batch": Ending("active", lambda k: [complete_many(k, [Completion(J1, ONE)])], Finished),
    "fail": Ending("active", lambda k: [retry(k, J1, ONE, delay_ms=0, max_attempts=1, error="e")], Failed, failures=1),
    "bury and purge": Ending(
        "active", lambda k: [bury(k, J1, ONE, error="e"), purge(k, age_ms=0, limit=1)], Failed, failures=1
    ),
    "bury and remove": Ending("active", lambda k: [bury(k, J1, ONE, error="e"), remove(k, J1)], Failed, failures=1),
    "stop": Ending("active", lambda k: [bury(k, J1, ONE, error="cancelled", cancelled=True)], Failed),
    "reap": Ending("expired", lambda k: [reap(k, max_attempts=1)], Failed, failures=1),
    # The base protocol only counts failed attempts, so this failure is the child's.
    "child dies": Ending("parent", lambda k: [bury(k, J3, ONE, error="e")], Failed, failures=1),
    "corrupt at claim": Ending("bad token", lambda k: [take(k, lease_ms=HOUR, size=1)], Failed),
    "corrupt at reap": Ending("bad counter", lambda k: [reap(k)], Failed),
    "cancel": Ending("pending", lambda k: [cancel(k, J1)], Failed, DiscardReason.CANCELLED),
    "cancel a parent": Ending("parent", lambda k: [cancel(k, J1)], Failed, DiscardReason.CANCELLED),
    "remove": Ending("lane", lambda k: [remove(k, J1)], Gone, DiscardReason.REMOVED),
    "remove after the lease": Ending("expired", lambda k: [remove(k, J1)], Gone, DiscardReason.REMOVED),
    "erase": Ending("lane", lambda k: [erase(k, J1)], Gone, DiscardReason.REMOVED),
    "drain": Ending("pending", lambda k: [drain(k)], Gone, DiscardReason.REMOVED),
    "drain scheduled": Ending("scheduled", lambda k: [drain(k, schedule=True, limit=1)], Gone, DiscardReason.REMOVED),
    "drain a lane": Ending("lane", lambda k: [gdrain(k, RED)], Gone, DiscardReason.REMOVED),
    "supersede": Ending(
        "scheduled", lambda k: [enqueue_unique(k, J3, b"p", DEBOUNCED), promote(k)], Gone, DiscardReason.SUPERSEDED
    ),
}
# The only ending that the job's parent has ordered, and that is therefore not reported to it.
CANCEL_WORKFLOW = Ending("node", lambda k: [cancel_node(k)], Failed, DiscardReason.CANCELLED)
ENDINGS = {**REPORTED_ENDINGS, "cancel its workflow": CANCEL_WORKFLOW}
every_ending = pytest.mark.parametrize("ending", ENDINGS.values(), ids=list(ENDINGS))
every_reported_ending = pytest.mark.parametrize("ending", REPORTED_ENDINGS.values(), ids=list(REPORTED_ENDINGS))


def outcomes(case: Case) -> list[type]:
    return [type(decode_notification(message)) for _, message in case.body.published()]


@every_ending
def test_waiting_caller_is_notified_once(case: Case, ending: Ending) -> None:
    case.given(ending.seed(case).row(J1, watchers=b"me"))
    case.body.subscribe()
    case.body.published()
    ending.run(case)
    assert outcomes(case) == [ending.outcome]


@pytest.mark.parametrize("place", PLACES)
def test_obliterate_notifies_a_waiting_caller(case: Case, place: str) -> None:
    case.given(PLACES[place](case.seed()).row(J1, watchers=b"me").paused())
    case.body.subscribe()
    case.body.published()
    case.body.run(obliterate(case.keys, force=True))
    assert outcomes(case) == [Gone]
    case.assert_state({})


def test_move_only_notifies_a_waiting_caller(case: Case) -> None:
    """The job continues elsewhere. One with a parent, a unique key or a gate cannot be moved."""
    keys, run = case.keys, case.body.run
    case.given(case.seed().pending(J1).row(J1, watchers=b"me"))
    notices = take_notices(keys, Subscription(discards=True), limit=10)
    run(notices)
    case.body.subscribe()
    case.body.published()
    run(begin_move(keys, J1, StoredState.PENDING, (QueueKeys("target"), J2)))
    assert outcomes(case) == []
    run(finish_move(keys, J1, J2))
    assert outcomes(case) == [Gone]
    assert not run(notices).discards
    assert run(metrics(keys, CountName.COMPLETED)).count == run(metrics(keys, CountName.FAILED)).count == 0


@every_reported_ending
def test_flow_parent_stops_waiting(case: Case, ending: Ending) -> None:
    case.given(ending.seed(case).row(J1, parent=PARENT).awaiting_children(PARENT, 1))
    ending.run(case)
    case.body.run(pump(case.keys))
    expected = StoredState.PENDING if ending.outcome is Finished else StoredState.DEAD
    assert case.body.run(get_state(case.keys, PARENT)) is expected


@every_reported_ending
def test_workflow_gets_one_report(case: Case, ending: Ending) -> None:
    case.given(ending.seed(case).row(J1, parent=PARENT, parent_queue=b"home", parent_policy=b"id"))
    ending.run(case)
    reports = case.body.dump()[case.keys.base + b"flow:outbox"].value
    assert isinstance(reports, tuple)
    (report,) = reports
    assert isinstance(report, bytes)
    prefix = "" if ending.outcome is Finished else "\0fail\0"
    assert report.startswith(f"{prefix}home\0{PARENT}\0{J1}\0".encode())


def test_workflow_gets_no_report_of_a_node_that_it_cancels(case: Case) -> None:
    case.given(CANCEL_WORKFLOW.seed(case))
    CANCEL_WORKFLOW.run(case)
    assert case.body.run(get_state(case.keys, J1)) is StoredState.ABSENT
    assert case.keys.flow_outbox not in case.body.dump()


@every_ending
def test_unique_key_is_free(case: Case, ending: Ending) -> None:
    seed = ending.seed(case)
    if ending.outcome is not Finished and ending.notice is not DiscardReason.SUPERSEDED:  # Those respect a period.
        seed.string(case.keys.dedup("k") + b":period", J1.encode() + b" 2")
    case.given(seed)
    duplicate = enqueue_unique(case.keys, J2, b"p", UniqueKey("k"))
    assert isinstance(case.body.run(duplicate), Duplicate)
    ending.run(case)
    case.body.run(remove(case.keys, J3))  # A successor holds the key in turn.
    assert case.body.run(duplicate) == Enqueued(J2)


@every_ending
def test_next_job_of_an_ordered_key_is_unblocked(case: Case, ending: Ending) -> None:
    keys, run = case.keys, case.body.run
    seed = ending.seed(case).row(J1, gate=GATE.encode()).member(keys.base + b"gate:line:" + GATE.encode(), J1, -1)
    case.given(seed.active(J2, 1, expires=1))
    run(admit(keys, J2, ONE, declared=(GATE, IN_ORDER)))
    run(block(keys, J2, ONE, GATE))
    sweep = sweep_gates(keys, {"ship": IN_ORDER})
    assert run(sweep).released == 0
    ending.run(case)
    # The worker that completes a job advances its gates. Every other ending makes them due.
    assert run(advance_gates(keys, [(GATE, EndedAttempt(J1))]) if ending.outcome is Finished else sweep).released == 1


@every_ending
def test_notice_and_counters(case: Case, ending: Ending) -> None:
    keys, run = case.keys, case.body.run
    case.given(ending.seed(case))
    notices = take_notices(keys, Subscription(discards=True), limit=10)
    run(notices)
    ending.run(case)
    assert [notice.reason for notice in run(notices).discards] == ([ending.notice] if ending.notice else [])
    assert run(metrics(keys, CountName.COMPLETED)).count == (ending.outcome is Finished)
    assert run(metrics(keys, CountName.FAILED)).count == ending.failures


@pytest.mark.parametrize("holds", ["slot", "order", "operator's slot", "unique key"])
def test_running_job_that_excludes_others_can_only_be_cancelled(case: Case, holds: str) -> None:
    keys, run = case.keys, case.body.run
    seed = case.seed().active(J1, 1, expires=1).active(J2, 1, expires=1).paused()
    case.given(seed.row(J1, unique=b"k").string(keys.dedup("k"), J1) if holds == "unique key" else seed)
    run(set_task_rule(keys, "ship", concurrency=1))
    declared = {"slot": (GATE, LimiterRule(1)), "order": (GATE, IN_ORDER)}.get(holds)
    task = "ship" if holds == "operator's slot" else None
    assert isinstance(run(admit(keys, J1, ONE, declared=declared, task=task)), Admitted)

    case.assert_no_change(remove(keys, J1), Locked(J1))
    case.assert_no_change(obliterate(keys, force=True), HasActiveJobs())
    assert run(remove(keys, J2)) == Removed(J2)
    assert run(cancel(keys, J1)) == CancelRequested(J1)
    case.assert_no_change(remove(keys, J1), Locked(J1))
    run(bury(keys, J1, ONE, error="cancelled:"))
    assert run(remove(keys, J1)) == Removed(J1)
