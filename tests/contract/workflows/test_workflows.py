"""Workflows, driven through the transitions alone."""

from collections.abc import Sequence

import pytest

from echomq.protocol import Claimed, Finished, Gone, NewJob, Waiting
from echomq.protocol.ack.calls import bury, complete
from echomq.protocol.claim.calls import claim, gclaim
from echomq.protocol.enqueue.calls import enqueue_many
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import cancel, remove, reprocess
from echomq.protocol.keys import QueueKeys
from echomq.protocol.maintenance.calls import promote, purge, reap
from echomq.protocol.records import Token
from echomq.protocol.results.calls import decode_notification, get_result, watch_many
from echomq.protocol.workflows.calls import (
    cancel_workflow,
    commit_workflow,
    delete_workflow,
    deliver,
    get_workflow,
    get_workflow_nodes,
    list_workflows,
    pump,
    retry_workflow,
    sweep_workflows,
)
from echomq.protocol.workflows.records import (
    NewNode,
    NodeJob,
    NodeState,
    Submission,
    Trigger,
    WorkflowInfo,
    WorkflowState,
)
from tests.support.case import Case
from tests.support.jobs import GRANDPARENT, J1, J2, J3, PARENT, RED
from tests.support.state import HOUR, Entry, make_job_id
from tests.support.workflows import HOME, WORKFLOW, draft, join, node

OTHER = QueueKeys("other")
CHORD = (node(1), node(2), node(3, 0, 1))


class Driver:
    """Plays the producer, the workers and the pumps of the case's queue and of `OTHER`."""

    def __init__(self, case: Case, limit: int) -> None:
        self.body, self.keys, self.run = case.body, case.keys, case.body.run
        self._limit = limit
        self._claims: dict[JobId, tuple[QueueKeys, Token]] = {}

    def submit(self, nodes: Sequence[NewNode], workflow_id: JobId = WORKFLOW) -> None:
        for call in (*draft(self.keys, nodes, workflow_id), commit_workflow(self.keys, workflow_id, b"t")):
            assert self.run(call) is Submission.ACCEPTED
        self.pump()

    def pump(self) -> None:
        is_idle = False
        while not is_idle:
            is_idle = True
            for source, target in ((self.keys, OTHER), (OTHER, self.keys)):
                pumped = self.run(pump(source, limit=self._limit))
                while pumped.more or pumped.batches:
                    is_idle = False
                    for batch in pumped.batches:
                        self.run(deliver(target, source, batch))
                    pumped = self.run(pump(source, delivered=pumped.batches, limit=self._limit))

    def sweep(self, hours: int = 1) -> None:
        self.body.advance(hours)
        self.run(sweep_workflows(self.keys))
        self.pump()

    def claim(self) -> set[JobId]:
        """Claim every ready job."""
        found = set()
        for keys in (self.keys, OTHER):
            for call in (claim(keys, lease_ms=50 * HOUR), gclaim(keys, lease_ms=50 * HOUR)):
                while isinstance(job := self.run(call), Claimed):
                    self._claims[job.job_id] = keys, job.token
                    found.add(job.job_id)
        return found

    def finish(self, job_id: JobId, *, error: str | None = None, pumps: bool = True, cancelled: bool = False) -> None:
        if job_id not in self._claims:
            self.claim()
        keys, token = self._claims.pop(job_id)
        if error is None:
            self.run(complete(keys, job_id, token, result=b"r\0" + job_id.encode()))
        else:
            self.run(bury(keys, job_id, token, error=error, cancelled=cancelled))
        if pumps:
            self.pump()

    def info(self, workflow_id: JobId = WORKFLOW) -> WorkflowInfo:
        info = self.run(get_workflow(self.keys, workflow_id))
        assert info is not None
        return info

    def states(self) -> str:
        """Return the states of the nodes, after checking the counts against them."""
        info = self.info()
        nodes = [node for node in self.run(get_workflow_nodes(self.keys, WORKFLOW, range(info.size))) if node]
        assert info.counts == {state: sum(s.state is state for s in nodes if s.job_id) for state in NodeState}
        return " ".join(node.state for node in nodes)

    def leftovers(self) -> set[bytes]:
        """Return the keys other than those of which a queue has a fixed number."""
        fixed = (b":wake", b":metrics:completed", b":metrics:failed", b":metrics:cancelled", b":sent", b":received")
        return {key for key in self.body.dump() if not key.endswith(fixed)}


@pytest.fixture
def driver(case: Case) -> Driver:
    """A driver with the smallest batch size, so that all work has to be continued across calls."""
    return Driver(case, limit=1)


@pytest.fixture(params=["home", "other"])
def queue(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def test_node_is_enqueued_once_after_all_its_dependencies(driver: Driver) -> None:
    driver.submit([node(1), node(2, 0, queue="other"), node(3, 0, lane=RED), node(4, 1, 2, queue="other", lane=RED)])
    assert driver.claim() == {J1}
    driver.finish(J1)
    assert driver.claim() == {J2, J3}
    driver.finish(J2)
    assert (driver.claim(), driver.states()) == (set(), "completed completed enqueued waiting")
    driver.finish(J3)
    assert driver.claim() == {make_job_id(4)}
    driver.finish(make_job_id(4))
    assert (driver.info().state, driver.info().output, driver.claim()) == (WorkflowState.COMPLETED, b"out", set())
    last, missing = driver.run(get_workflow_nodes(driver.keys, WORKFLOW, [3, 4]))
    assert last is not None
    assert (last.result, last.dependencies, last.queue, missing) == (
        b"r\0" + make_job_id(4).encode(),
        (1, 2),
        "other",
        None,
    )


def test_enqueued_job_has_its_options(driver: Driver) -> None:
    driver.submit([node(1, lane=RED, max_attempts=4, priority=7), node(2, 0, delay_ms=2 * HOUR)])
    state = driver.body.dump()
    assert state[driver.keys.lane(RED)].value == {J1.encode(): -7}
    assert state[driver.keys.job(J1)].value == {
        b"state": b"pending",
        b"attempts": b"0",
        b"payload": b"p1",
        b"group": RED.encode(),
        b"ready_at": b"0",
        b"max_attempts": b"4",
        b"priority": b"7",
        b"parent": WORKFLOW.encode(),
        b"parent_queue": driver.keys.queue.encode(),
        b"parent_policy": b"id",
    }
    driver.body.advance(3)
    driver.finish(J1)
    assert driver.body.dump()[driver.keys.schedule].value == {J2.encode(): 5}
    driver.body.advance(3)
    driver.run(promote(driver.keys))
    assert driver.claim() == {J2}


@pytest.mark.parametrize(
    ("error", "states"),
    [(None, "completed enqueued enqueued skipped enqueued"), ("boom", "failed skipped enqueued enqueued enqueued")],
)
def test_triggers(driver: Driver, error: str | None, states: str) -> None:
    driver.submit([node(1), *(node(2 + n, 0, trigger=trigger) for n, trigger in enumerate(Trigger))])
    driver.finish(J1, error=error)
    assert driver.states() == states


@pytest.mark.slow
@pytest.mark.parametrize("queue", [HOME, OTHER.queue])
def test_always_node_waits_for_cancelled_jobs_and_runs_again_after_a_retry(driver: Driver, queue: str) -> None:
    cleanup = node(3, 0, 1, trigger=Trigger.ALWAYS)
    driver.submit([node(1, queue=queue), node(2, queue=queue, delay_ms=HOUR), cleanup, node(4, 2)])
    assert driver.claim() == {J1}
    driver.run(cancel_workflow(driver.keys, WORKFLOW))
    driver.pump()
    assert driver.states() == "enqueued cancelled waiting waiting"
    driver.finish(J1, error="cancelled")
    assert (driver.states(), driver.info().state) == ("cancelled cancelled enqueued waiting", WorkflowState.RUNNING)
    driver.finish(J3)
    assert (driver.states(), driver.info().state) == (
        "cancelled cancelled completed cancelled",
        WorkflowState.CANCELLED,
    )
    driver.run(retry_workflow(driver.keys, WORKFLOW))
    driver.pump()
    assert driver.states() == "enqueued enqueued waiting waiting"


def test_removed_workflow_ends_if_the_job_of_its_always_node_vanishes(driver: Driver) -> None:
    driver.submit([node(1), node(2, 0, trigger=Trigger.ALWAYS)])
    driver.run(remove(driver.keys, WORKFLOW))
    driver.sweep()
    assert driver.states() == "cancelled enqueued"
    driver.body.delete([driver.keys.job(J2)])
    driver.sweep()
    assert (driver.states(), driver.info().state) == ("cancelled failed", WorkflowState.CANCELLED)


def test_failure_names_the_node_that_caused_it(driver: Driver) -> None:
    driver.submit([node(1), join(0, trigger=Trigger.DONE), node(2, 1), node(3, 2), join(3)])
    driver.finish(J1, error="tolerated")
    driver.finish(J2, error="fatal")
    assert driver.states() == "failed completed failed skipped skipped"
    assert (driver.info().state, driver.info().failed_node) == (WorkflowState.FAILED, 2)
    (failed,) = driver.run(get_workflow_nodes(driver.keys, WORKFLOW, [2]))
    assert failed is not None
    assert (failed.error, failed.result) == ("fatal", None)


def test_finishing_notifies_result_waiters(driver: Driver) -> None:
    driver.submit([node(1)])
    assert isinstance(driver.run(watch_many(driver.keys, "me", [WORKFLOW]))[0], Waiting)
    driver.body.subscribe()
    driver.finish(J1, error="boom")
    ((channel, message),) = driver.body.published()
    notified, stored = decode_notification(message), driver.run(get_result(driver.keys, WORKFLOW))
    assert isinstance(notified, Finished)
    assert isinstance(stored, Finished)
    assert (channel, notified.result, stored.result) == (driver.keys.done("me"), b"failed", b"failed")


# Submission


def test_uncommitted_workflow_is_invisible_and_expires(driver: Driver) -> None:
    first, _ = draft(driver.keys, [node(n) for n in range(1, 1002)])
    driver.run(first)
    assert driver.run(commit_workflow(driver.keys, WORKFLOW, b"t")) is Submission.INTERRUPTED
    assert (driver.run(get_workflow(driver.keys, WORKFLOW)), driver.claim()) == (None, set())
    driver.body.advance(2)
    driver.run(sweep_workflows(driver.keys))
    assert driver.run(first) is Submission.INTERRUPTED
    assert driver.run(pump(driver.keys)).more
    assert not driver.run(pump(driver.keys)).more
    assert driver.leftovers() == set()


def test_later_submission_replaces_an_abandoned_one(driver: Driver) -> None:
    driver.run(*draft(driver.keys, [node(2), node(3), node(4)], submission_id=b"abandoned"))
    driver.run(*draft(driver.keys, [node(1)]))
    assert driver.run(commit_workflow(driver.keys, WORKFLOW, b"abandoned")) is Submission.INTERRUPTED
    driver.submit([node(1)])
    assert (driver.claim(), driver.states()) == ({J1}, "enqueued")


def test_cancellation_does_not_wait_for_the_cleanup_of_a_replaced_draft(driver: Driver) -> None:
    driver.run(*draft(driver.keys, [node(2), node(3, 0, trigger=Trigger.ALWAYS)], submission_id=b"abandoned"))
    driver.submit([node(1)])
    assert driver.claim() == {J1}
    assert driver.run(cancel_workflow(driver.keys, WORKFLOW))
    driver.pump()
    assert driver.info().state is WorkflowState.CANCELLED


def test_submitting_again_never_reruns_or_waits_for_finished_nodes(driver: Driver, case: Case) -> None:
    driver.submit(CHORD)
    for job_id in (J1, J2, J3):
        driver.finish(job_id)
        for submission_id, verdict in ((b"t", Submission.ACCEPTED), (b"second", Submission.DUPLICATE)):
            case.assert_no_change(draft(case.keys, CHORD, submission_id=submission_id)[0], verdict)
            case.assert_no_change(commit_workflow(case.keys, WORKFLOW, submission_id), verdict)
    assert driver.info().state is WorkflowState.COMPLETED


def test_ids_of_existing_jobs_are_not_taken_over(driver: Driver) -> None:
    driver.run(enqueue_many(driver.keys, [NewJob(J1, b"mine"), NewJob(J2, b"mine")]))
    driver.run(*draft(driver.keys, [node(3)], J2))
    assert driver.run(commit_workflow(driver.keys, J2, b"t")) is Submission.DUPLICATE
    driver.submit([node(1)])
    assert (driver.states(), driver.claim()) == ("enqueued", {J1, J2})


@pytest.mark.parametrize(("error", "state", "ready"), [(None, "enqueued", {J1}), ("dead", "failed", set())])
def test_node_waits_for_the_job_that_has_its_id(
    driver: Driver, queue: str, error: str | None, state: str, ready: set[JobId]
) -> None:
    driver.run(enqueue_many(OTHER if queue == "other" else driver.keys, [NewJob(J1, b"mine")]))
    driver.submit([node(1, queue=queue)])
    driver.sweep()
    driver.finish(J1, error=error)
    assert (driver.states(), driver.claim()) == ("enqueued", set())

    driver.sweep()

    assert (driver.states(), driver.claim()) == (state, ready)


# However a job ends


@pytest.mark.parametrize("ending", ["cancelled", "reaped", "removed", "evicted", "buried silently"])
def test_workflow_ends_however_a_job_ends(driver: Driver, queue: str, ending: str) -> None:
    keys = OTHER if queue == "other" else driver.keys
    driver.submit([node(1, queue=queue, max_attempts=1), node(2, 0)])
    driver.sweep()
    assert driver.states() == "enqueued waiting"
    match ending:
        case "cancelled":
            driver.run(cancel(keys, J1))
        case "reaped":
            driver.claim()
            driver.body.advance(60)
            driver.run(reap(keys))
        case "removed":
            driver.run(remove(keys, J1))
        case "evicted":
            driver.body.delete([keys.job(J1)])
        case _:
            driver.body.load(
                {keys.job(J1): Entry("hash", {b"state": b"dead", b"attempts": b"1", b"parent": WORKFLOW.encode()})}
            )
    driver.sweep()
    state = WorkflowState.CANCELLED if ending == "cancelled" else WorkflowState.FAILED
    assert (driver.info().state, driver.states()) == (state, f"{state} skipped")


def test_cancelled_node_hides_no_failure_and_only_runs_again_on_request(driver: Driver) -> None:
    driver.submit(CHORD)
    driver.finish(J1, error="stop", cancelled=True)
    driver.finish(J2, error="cancelled: only the text of an error")
    assert (driver.info().state, driver.states()) == (WorkflowState.FAILED, "cancelled failed skipped")
    driver.run(reprocess(driver.keys, J2))
    driver.finish(J2)
    assert (driver.info().state, driver.states()) == (WorkflowState.CANCELLED, "cancelled completed skipped")
    driver.run(reprocess(driver.keys, J1))
    driver.finish(J1)
    assert (driver.info().state, driver.states()) == (WorkflowState.RUNNING, "completed completed enqueued")


def test_check_does_not_overtake_an_undelivered_result(driver: Driver, queue: str) -> None:
    driver.submit([node(1, queue=queue)])
    driver.finish(J1, pumps=False)
    driver.sweep()
    assert driver.states() == "completed"


def test_outcomes_delivered_by_another_implementation_are_found(driver: Driver) -> None:
    driver.submit([node(1), node(2), join(0, 1)])
    driver.finish(J1, pumps=False)
    driver.finish(J2, error="boom", pumps=False)
    row = driver.keys.job(WORKFLOW)
    driver.body.delete([driver.keys.flow_outbox])
    driver.body.load(
        {
            row + b":processed": Entry("hash", {J1.encode(): b"r"}),
            row + b":unsuccessful": Entry("hash", {J2.encode(): b"e"}),
        }
    )
    driver.sweep()
    nodes = driver.run(get_workflow_nodes(driver.keys, WORKFLOW, [0, 1]))
    assert [(node.result, node.error) for node in nodes if node] == [(b"r", None), (None, "e")]


def test_corrupt_lane_fails_only_its_node(driver: Driver) -> None:
    driver.body.load({driver.keys.lane(RED): Entry("string", b"x")})
    driver.submit([node(1, lane=RED), node(2)])
    assert driver.states() == "failed enqueued"


@pytest.mark.slow
def test_failed_workflows_leave_no_keys_after_retention(case: Case) -> None:
    driver = Driver(case, limit=500)
    for n in range(10, 70, 3):
        driver.submit([node(n, queue="other"), node(n + 1), node(n + 2, 0, 1)], make_job_id(1000 + n))
    driver.submit([node(1), *(node(n, 0) for n in range(100, 250))])
    for job_id in driver.claim():
        driver.finish(job_id, error="boom", pumps=False)
    driver.sweep()
    assert len(driver.run(list_workflows(case.keys, WorkflowState.FAILED))) == 21
    driver.sweep(3)
    for keys in (case.keys, OTHER):
        driver.run(purge(keys, age_ms=0))
    assert driver.leftovers() == set()


def test_evicted_workflow_wakes_its_waiters(driver: Driver) -> None:
    driver.submit([node(1)])
    driver.body.delete([driver.keys.workflow(WORKFLOW)])
    driver.finish(J1)
    driver.sweep()
    assert driver.leftovers() == set()


def test_removing_the_row_cancels_the_workflow(driver: Driver) -> None:
    driver.submit(CHORD)
    driver.run(remove(driver.keys, WORKFLOW))
    driver.sweep()
    assert (driver.info().state, driver.claim()) == (WorkflowState.CANCELLED, set())


# Cancel, retry and delete


def test_cancel_stops_every_job(driver: Driver, queue: str) -> None:
    keys = OTHER if queue == "other" else driver.keys
    waiting = [node(3, 0, queue=queue, lane=RED), node(4, 0, queue=queue, delay_ms=HOUR)]
    driver.submit([node(1), node(2, queue=queue), *waiting, node(5, 1, trigger=Trigger.DONE)])
    driver.finish(J1)
    assert driver.run(cancel_workflow(driver.keys, WORKFLOW, "why"))
    driver.pump()
    assert driver.states() == "completed cancelled cancelled cancelled cancelled"
    assert (driver.info().state, driver.info().cancel_reason) == (WorkflowState.CANCELLED, "why")
    assert (b"cancel", b"why") in dict(driver.body.dump()[keys.job(J2)].value).items()  # type: ignore[arg-type]
    assert not driver.run(cancel_workflow(driver.keys, WORKFLOW))
    driver.finish(J2)
    assert driver.claim() == set()
    assert driver.run(delete_workflow(driver.keys, WORKFLOW))
    assert all(b"}:cancelled" in key and driver.body.dump()[key].ttl for key in driver.leftovers())


def test_retry_runs_only_what_did_not_complete(driver: Driver, queue: str) -> None:
    driver.submit([node(1), node(2, queue=queue), join(0, 1), node(3, 2)])
    assert not driver.run(retry_workflow(driver.keys, WORKFLOW))
    assert not driver.run(delete_workflow(driver.keys, WORKFLOW))
    driver.finish(J1)
    driver.finish(J2, error="boom")
    assert driver.run(retry_workflow(driver.keys, WORKFLOW))
    driver.pump()
    assert isinstance(driver.run(get_result(driver.keys, WORKFLOW)), Waiting)
    assert (driver.claim(), driver.states()) == ({J2}, "completed enqueued waiting waiting")
    driver.finish(J2)
    driver.finish(J3)
    assert (driver.info().state, driver.info().failed_node) == (WorkflowState.COMPLETED, None)
    assert not driver.run(retry_workflow(driver.keys, WORKFLOW))


def test_retry_after_cancel(driver: Driver, queue: str) -> None:
    driver.submit([node(1, queue=queue), node(2, 0)])
    driver.run(cancel_workflow(driver.keys, WORKFLOW))
    while driver.run(pump(driver.keys)).more:  # Leaves the instructions undelivered.
        pass
    assert driver.run(retry_workflow(driver.keys, WORKFLOW))
    driver.pump()
    assert (driver.claim(), driver.states(), driver.info().cancel_reason) == ({J1}, "enqueued waiting", None)


@pytest.mark.parametrize("has_finished", [True, False])
def test_retrying_a_dead_job_resumes_the_workflow(driver: Driver, has_finished: bool) -> None:
    driver.submit([node(1), node(2), node(3, 0)])
    driver.finish(J1, error="boom")
    if has_finished:
        driver.finish(J2, error="stays dead")
    driver.run(reprocess(driver.keys, J1))
    driver.finish(J1)
    if not has_finished:
        driver.finish(J2, error="stays dead")
    assert (driver.claim(), driver.states()) == ({J3}, "completed failed enqueued")
    driver.finish(J3)
    assert driver.info().state is WorkflowState.COMPLETED


def test_large_workflow_is_not_evaluated_again_for_each_retried_job(case: Case) -> None:
    driver, last = Driver(case, limit=500), make_job_id(200)
    padding = [join() for _ in range(100)]
    driver.submit([node(1), node(2), node(3), node(199, 0), *padding, node(200, 1, 2)])
    for job_id in (J1, J2, J3):
        driver.finish(job_id, error="boom")
    for job_id in (J1, J2):
        driver.run(reprocess(driver.keys, job_id))
        driver.finish(job_id)
    assert (driver.claim(), driver.info().state) == (set(), WorkflowState.RUNNING)
    driver.sweep()
    driver.finish(make_job_id(199))
    assert driver.info().state is WorkflowState.FAILED
    driver.run(reprocess(driver.keys, J3))
    driver.finish(J3)
    assert driver.claim() == {last}  # No failed node is left, so this needs no sweep.


def test_list_pages_by_state(driver: Driver) -> None:
    ids = [make_job_id(100 + n) for n in range(4)]
    for n, workflow_id in enumerate(ids):
        driver.submit([node(n) if n else join()], workflow_id)
    assert driver.run(list_workflows(driver.keys, WorkflowState.RUNNING, limit=2)) == (ids[3], ids[2])
    assert driver.run(list_workflows(driver.keys, WorkflowState.RUNNING, cursor=ids[2])) == (ids[1],)
    assert driver.run(list_workflows(driver.keys, WorkflowState.COMPLETED)) == (ids[0],)


# The pump


def test_repeated_delivery_does_not_rerun_a_completed_job(driver: Driver) -> None:
    driver.run(*draft(driver.keys, [node(1, queue="other"), node(2, 0, queue="other")]))
    driver.run(commit_workflow(driver.keys, WORKFLOW, b"t"))
    (batch,) = driver.run(pump(driver.keys)).batches
    driver.run(deliver(OTHER, driver.keys, batch))
    driver.finish(J1)
    driver.run(deliver(OTHER, driver.keys, batch))
    assert driver.claim() == {J2}


def test_concurrent_pumps_lose_no_instructions(driver: Driver) -> None:
    driver.run(*draft(driver.keys, [node(n, queue="other") for n in range(1, 7)]))
    driver.run(commit_workflow(driver.keys, WORKFLOW, b"t"))
    for (batch,) in [driver.run(pump(driver.keys, limit=limit)).batches for limit in (2, 3, 2)]:
        driver.run(deliver(OTHER, driver.keys, batch))
        driver.run(pump(driver.keys, delivered=[batch]))
    driver.pump()
    assert driver.claim() == {make_job_id(n) for n in range(1, 7)}


def test_source_that_lost_its_data_is_not_ignored(driver: Driver) -> None:
    driver.submit([node(1, queue="other")])
    driver.body.delete([key for key in driver.body.dump() if key.startswith(driver.keys.base)])
    driver.submit([node(2, queue="other")])
    assert driver.claim() == {J1, J2}


def test_large_fan_out_takes_many_calls_and_holds_up_no_other_workflow(driver: Driver) -> None:
    later = make_job_id(9_000_001)
    for workflow_id, nodes in ((WORKFLOW, [node(n) for n in range(10, 410)]), (later, [join()])):
        driver.run(*draft(driver.keys, nodes, workflow_id))
        driver.run(commit_workflow(driver.keys, workflow_id, b"t"))
    assert driver.run(pump(driver.keys, limit=20)).more
    assert driver.info().counts[NodeState.ENQUEUED] == 20
    assert driver.info(later).state is WorkflowState.COMPLETED


def test_bad_entries_do_not_block_the_outbox(driver: Driver, case: Case) -> None:
    name = case.keys.queue.encode()
    bad = [b"garbage", b"\0fail\0short", b"\0".join((name, J3.encode(), J1.encode(), b"corrupt parent"))]
    foreign, good = (
        b"\0".join((b"no{queue}", PARENT.encode(), J1.encode(), b"r")),
        b"\0".join((name, PARENT.encode(), J1.encode(), b"r")),
    )
    seed = (
        case.seed().awaiting_children(PARENT, 1).awaiting_children(J3, 1).string(case.keys.job(J3) + b":failed", b"x")
    )
    case.given(seed.list_items(case.keys.flow_outbox, *bad, foreign, good))
    driver.pump()
    assert driver.claim() == {PARENT}
    assert case.body.dump()[case.keys.base + b"flow:rejected"].value == (b"report\0" + foreign, *reversed(bad))


def test_entry_for_a_missing_parent_creates_nothing(driver: Driver, case: Case) -> None:
    entry = b"\0".join((case.keys.queue.encode(), PARENT.encode(), J1.encode(), b"r"))
    case.given(case.seed().list_items(case.keys.flow_outbox, entry, b"\0fail\0" + entry[:-1] + b"fp\0error"))
    driver.pump()
    assert (driver.run(get_result(case.keys, PARENT)), driver.leftovers()) == (Gone(PARENT), set())


@pytest.mark.parametrize(("policy", "state"), [(b"fp", b"dead"), (b"id", b"awaiting_children")])
def test_failure_climbs_across_queues_only_if_the_parent_dies(
    driver: Driver, case: Case, policy: bytes, state: bytes
) -> None:
    own = case.keys.queue.encode()
    seed = case.seed().awaiting_children(GRANDPARENT, 1)
    seed.pending(J1, parent=PARENT, parent_queue=b"other", parent_policy=policy)
    case.given(seed)
    case.body.load(
        Case(case.body, OTHER).seed().awaiting_children(PARENT, 2, parent=GRANDPARENT, parent_queue=own).state()
    )
    driver.finish(J1, error="boom")
    rows = case.body.dump()
    for key in (OTHER.job(PARENT), case.keys.job(GRANDPARENT)):
        assert dict(rows[key].value)[b"state"] == state  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("result", "dependencies", "inlined"),
    [
        (b'{"a":1}', (0,), b'{"a":1}'),
        (b"1" * 4096, (0,), b"1" * 4096),
        (b"1" * 4097, (0,), b""),
        (b"\xc1\x01", (0,), b""),
        (None, (0,), b""),
        (b"1", (0, 1), b""),
    ],
    ids=["small", "largest", "too large", "msgpack", "no result", "two dependencies"],
)
def test_small_result_of_the_only_dependency_is_inlined(
    driver: Driver, result: bytes | None, dependencies: tuple[int, ...], inlined: bytes
) -> None:
    payload = b'{"workflow":{"previous":[%b]}}'
    driver.submit([node(1), join(), NewNode("next", NodeJob(J2, HOME, payload % b""), dependencies)])
    first = driver.run(claim(driver.keys, lease_ms=HOUR))
    assert isinstance(first, Claimed)
    driver.run(complete(driver.keys, J1, first.token, result=result))
    driver.pump()
    second = driver.run(claim(driver.keys, lease_ms=HOUR))
    assert isinstance(second, Claimed)
    assert second.payload == payload % inlined
