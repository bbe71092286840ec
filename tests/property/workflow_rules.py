"""Rules and invariants for workflows. Their jobs are ordinary jobs, so all other rules act on them too."""

from collections import Counter
from collections.abc import Sequence

import hypothesis.strategies as st
from hypothesis.stateful import initialize, rule

from echomq.errors import ServerError
from echomq.protocol import Claimed
from echomq.protocol.ack.calls import bury, complete
from echomq.protocol.attempt.calls import get_attempt_info
from echomq.protocol.claim.calls import claim, take
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import remove
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token
from echomq.protocol.steps.calls import suspend
from echomq.protocol.steps.records import Suspension
from echomq.protocol.workflows import calls as workflows
from echomq.protocol.workflows.records import FlowsAdvanced, NewNode, Submission, Trigger, WorkflowState
from tests.property.invariants import QueueView
from tests.property.machine import GROUPS, Machine, Rejected, picks
from tests.support.body import Body
from tests.support.state import HOUR, make_job_id
from tests.support.workflows import child_step, draft, join, node

__all__ = ["WorkflowRules"]

REMOTE = QueueKeys("elsewhere")
WORKFLOWS = [make_job_id(number) for number in (100, 200)]
RAW_WORKFLOWS = [workflow_id.encode() for workflow_id in WORKFLOWS]
UNFINISHED = (b"waiting", b"enqueued")

_node_options = st.sampled_from(
    [None, {}, {}, {"queue": REMOTE.queue}, {"lane": GROUPS[0], "max_attempts": 1}, {"priority": 3}, {"delay_ms": HOUR}]
)
_triggers = st.sampled_from([Trigger.SUCCESS, Trigger.SUCCESS, *Trigger])
graphs = st.lists(st.tuples(_node_options, _triggers, st.sets(st.integers(0, 4), max_size=3)), min_size=1, max_size=6)
batch_sizes = st.sampled_from([1, 2, 100, 100])
Graph = Sequence[tuple[dict[str, object] | None, Trigger, set[int]]]


class WorkflowRules(Machine):
    """Submits, pumps and manages workflows, some of whose nodes run on a second queue."""

    @initialize(graph=st.none() | graphs)
    def populate_workflow(self, graph: Graph | None) -> None:
        if graph is not None:
            self.submit_workflow(0, graph, b"t", commits=True)
            self.pump(100)

    @rule(pick=picks, graph=graphs, token=st.sampled_from([b"t", b"u"]), commits=st.sampled_from([True, True, False]))
    def submit_workflow(self, pick: int, graph: Graph, token: bytes, commits: bool) -> None:
        number = pick % len(WORKFLOWS)
        nodes: list[NewNode] = []
        for index, (options, trigger, after) in enumerate(graph):
            earlier = sorted({other % index for other in after}) if index else []
            job = 100 * (number + 1) + index + 1
            nodes.append(
                join(*earlier, trigger=trigger) if options is None else node(job, *earlier, trigger=trigger, **options)  # type: ignore[arg-type]
            )
        (call,) = draft(self.keys, nodes, WORKFLOWS[number], submission_id=token)
        if self.step(call) is Submission.ACCEPTED and commits:
            self.step(workflows.commit_workflow(self.keys, WORKFLOWS[number], token))

    @rule(pick=picks, graph=graphs, offset=st.sampled_from([0, 0, 0, 1]), limit=batch_sizes)
    def await_workflow(self, pick: int, graph: Graph, offset: int, limit: int, lane: str | None = None) -> None:
        """Have a running job, of `lane` if that is given, wait for a new workflow or for one that exists."""
        self.step(take(self.keys, lease_ms=HOUR, size=20))
        jobs, active = QueueView(self.keys, self.state).jobs, self.members(self.keys.active)
        if lane is not None:
            jobs = {job: row for job, row in jobs.items() if row.get(b"group") == lane.encode()}
        # A node must not wait for its own workflow, which new ids rule out in practice.
        if running := sorted(job for job in active & jobs.keys() if jobs[job].get(b"parent") not in RAW_WORKFLOWS):
            job = JobId(running[pick % len(running)])
            token = Token(max(int(jobs[job.encode()][b"attempts"]), 1) + offset)
            self.submit_workflow(pick, graph, b"t", commits=False)
            child = WORKFLOWS[pick % len(WORKFLOWS)]
            self.step(workflows.start_child(self.keys, job, token, child_step(child)))
            self.step_at(24, lambda due_ms: suspend(self.keys, job, token, Suspension("a", due_ms, workflows=(child,))))
            self.step(get_attempt_info(self.keys, [job]))
            self.pump(limit)

    @rule(limit=batch_sizes)
    def pump(self, limit: int) -> None:
        """Pump both queues once. Only the jobs of cancelled nodes and the rows of finished workflows may vanish."""
        before = QueueView(self.keys, self.state)
        self.compare("pump", [_pump_once(body, self.keys, limit) for body in self.bodies])
        after = QueueView(self.keys, self.state)
        cancelled = [id_.encode() for id_ in WORKFLOWS if b"reason" in after.fields(self.keys.workflow(id_))]
        jobs = [job for job, row in before.jobs.items() if row.get(b"parent") in cancelled]
        self.check("pump", before, {*RAW_WORKFLOWS, *jobs})

    @rule(pick=picks, fails=st.sampled_from([False, False, True]), limit=batch_sizes)
    def run_node(self, pick: int, fails: bool, limit: int) -> None:
        """Finish a job of a node on each queue. The general rules rarely get far into a workflow."""
        self.step(take(self.keys, lease_ms=HOUR, size=20))
        jobs, active = QueueView(self.keys, self.state).jobs, self.members(self.keys.active)
        if running := sorted(job for job in active & jobs.keys() if jobs[job].get(b"parent") in RAW_WORKFLOWS):
            job = JobId(running[pick % len(running)])
            token = Token(max(int(jobs[job.encode()][b"attempts"]), 1))
            call = bury(self.keys, job, token, error="fatal") if fails else complete(self.keys, job, token)
            self.step(call, may_delete=[job.encode()])
        for body in self.bodies:
            if isinstance(remote := body.run(claim(REMOTE, lease_ms=HOUR)), Claimed):
                lease = remote.job_id, remote.token
                body.run(bury(REMOTE, *lease, error="fatal") if fails else complete(REMOTE, *lease, result=b"r"))
        self.pump(limit)

    @rule(pick=picks, operation=st.sampled_from(["cancel", "retry", "retry", "delete", "sweep"]), limit=batch_sizes)
    def manage_workflow(self, pick: int, operation: str, limit: int) -> None:
        workflow_id = WORKFLOWS[pick % 3 // 2]
        if operation == "sweep":
            self.sweep()
        else:
            self.step(getattr(workflows, f"{operation}_workflow")(self.keys, workflow_id))
        self.pump(limit)
        self.step(workflows.get_workflow(self.keys, workflow_id))
        self.step(workflows.get_workflow_nodes(self.keys, workflow_id, range(7)))
        self.step(workflows.list_workflows(self.keys, list(WorkflowState)[pick % 4]))

    @rule()
    def abandon_workflows(self) -> None:
        """Whatever has happened so far, workflows end once their jobs are gone, and then expire without a trace."""
        for _ in range(12):
            if self.corrupted or not any(key.startswith(self.keys.base + b"workflow:") for key in self.state):
                return
            view = QueueView(self.keys, self.state)
            # A new job that reuses the id of the one that started a workflow also keeps it.
            starters = {view.fields(self.keys.workflow(id_)).get(b"parent") for id_ in WORKFLOWS}
            for job, row in view.jobs.items():
                if row.get(b"parent") in RAW_WORKFLOWS or b"awaited" in row or job in starters:
                    self.step(remove(self.keys, JobId(job)), may_delete=[job])
                    if self.keys.job(JobId(job)) in self.state:
                        return  # It is locked.
            rows = [key for key in self.state if key.startswith(REMOTE.base + b"job:")]
            self.apply_external_change({key: entry for key, entry in self.state.items() if key not in rows})
            self.sweep()
            self.pump(100)
        raise AssertionError("a workflow neither ends nor expires")

    def sweep(self) -> None:
        self.advance_time(1)  # Otherwise it would depend on real time whether a check is due.
        self.step(workflows.sweep_workflows(self.keys))

    def check(self, description: str, before: QueueView, may_delete: set[bytes]) -> None:
        super().check(description, before, may_delete)
        after, indexed = QueueView(self.keys, self.state), set()
        for workflow_id in WORKFLOWS:
            key = self.keys.workflow(workflow_id)
            if (fields := after.fields(key)) and fields[b"state"] != b"draft":
                indexed.add(b"%b:%b" % (fields[b"state"], workflow_id.encode()))
                _check_nodes(fields, before.fields(key))
            assert (workflow_id.encode() in after.members(self.keys.workflows + b":due")) == bool(fields)
            assert (workflow_id.encode() in after.members(self.keys.workflows + b":busy")) == _has_work(fields)
        assert after.members(self.keys.workflows).keys() == indexed


def _pump_once(body: Body, home: QueueKeys, limit: int) -> object:
    """Return the verdicts without their sequence numbers, which depend on the clock."""
    verdicts: list[object] = []
    try:
        for source, target in ((REMOTE, home), (home, REMOTE)):
            pumped: FlowsAdvanced = body.run(workflows.pump(source, limit=limit))
            verdicts += [pumped.count, pumped.more, [batch.instructions for batch in pumped.batches]]
            for batch in pumped.batches:
                verdicts += [body.run(workflows.deliver(target, source, batch)) for _ in range(2)]
                verdicts.append(body.run(workflows.pump(source, delivered=[batch], limit=limit)).count)
    except ServerError as error:
        verdicts.append(Rejected(error))
    return verdicts


def _has_work(fields: dict[bytes, bytes]) -> bool:
    return fields.get(b"depth", b"0") != b"0"


def _state(fields: dict[bytes, bytes], index: int) -> bytes:
    return fields.get(b"s%d" % index, b"waiting").split()[0]


def _check_nodes(fields: dict[bytes, bytes], old: dict[bytes, bytes]) -> None:
    states = [_state(fields, index) for index in range(int(fields[b"size"]))]
    with_jobs = [index for index in range(len(states)) if fields[b"p%d" % index]]
    counts = Counter(states[index] for index in with_jobs)
    for state in (*UNFINISHED, b"completed", b"failed", b"skipped", b"cancelled"):
        assert int(fields.get(state, b"0")) == counts[state], f"{state!r} nodes are miscounted"
    for index, state in enumerate(states):
        edges = fields[b"a%d" % index]
        is_blocked = any(states[int(edges[at : at + 6])] in UNFINISHED for at in range(0, len(edges), 6))
        if state == b"enqueued" and (b"reason" not in fields or b"awaits_stop" in fields):
            assert not is_blocked, f"node {index} was enqueued early"
        if state == b"waiting" and not _has_work(fields):
            assert is_blocked, f"node {index} is stranded"
        is_repeatable = fields[b"d%d" % index].startswith(b"always")
        if index in with_jobs and _state(old, index) == b"completed" and not is_repeatable:
            assert (state, fields[b"r%d" % index]) == (b"completed", old[b"r%d" % index]), f"node {index} ran again"
    if fields[b"state"] == b"running":
        assert _has_work(fields) or counts[b"enqueued"], "a running workflow waits for nothing"
    else:
        assert not set(states) & set(UNFINISHED), "a finished workflow has unfinished nodes"
