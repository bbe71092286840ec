"""The promises about how lanes share worker time. The jobs without a lane count as one lane."""

from collections.abc import Iterator
from itertools import accumulate, pairwise, permutations
from math import inf

from tests.simulator.checks.facts import TICK, Facts, parse_rate
from tests.simulator.checks.periods import Period, crowded, gaps, within
from tests.simulator.history import Run, Stay
from tests.simulator.plan import PAUSE, SYNC, is_exclusive

_MIN_JOB = 1.0
"""A shorter job counts as this long in the bound."""
_MIN_WAIT_FOR_SLOT = 0.2
"""A worker keeps a job for at least this long before it releases the job for lack of a slot."""


def lanes_share_worker_time(facts: Facts) -> Iterator[str]:
    """While a lane has jobs that may start, no other gets more worker time per weight than it does, plus a bound.

    That holds for every interval, and whether or not the other has a backlog. It therefore rules out both credit for
    an idle past and a debt that is shed by emptying.
    """
    for lane, other in _pairs(facts):
        for start, end, lead in _leads(lane, other):
            if lead > _MIN_JOB and lead > (bound := _bound(facts, lane.shard, start, end)):
                yield f"{other} got {lead:.2f}s more than {lane} from {start:.3f} to {end:.3f}, over {bound:.2f}s"


def quiet_lanes_go_next(facts: Facts) -> Iterator[str]:
    """A lane that is new, or was idle while another used more than the bound, goes before that one's backlog."""
    for lane, other in _pairs(facts):
        for start, end in lane.claimable:
            served_at = min([end, *(claim.start for claim in lane.claims if claim.start >= start)])
            overtaking = [claim.start for claim in other.claims if start < claim.start < served_at]
            overtaking = [time for time in overtaking if other.is_working_off_backlog(time)]
            if overtaking and _is_quiet(facts, lane, other, start):
                yield f"{other} was served at {overtaking[0]:.3f}, while the quiet {lane} had waited since {start:.3f}"


def released_jobs_keep_their_turn(facts: Facts) -> Iterator[str]:
    """A claimed job may lose the last slot once, while its batch fills. It does not lose to newer claims again.

    The check above cannot see this, because a job that is claimed first and then released was "served" on the server.
    """
    unused = _unused_claims(facts)
    for job in facts.jobs.values():
        losses = [
            f"to #{winner.number} at {winner.start:.3f}"
            for claim in unused
            if claim.job_id == job.id and (winner := _find_overtaker(facts, claim))
        ]
        if len(losses) > 1:
            yield f"{job} was released after losing its slot {losses[0]}, and lost it again {losses[1]}"


def _unused_claims(facts: Facts) -> list[Stay]:
    """Return the claims that a worker has released without running the job. Limit: worker faults."""
    used = {id(facts.claim_of(run)) for run in facts.runs}
    released = [claim for claim in facts.claims if claim.ended_by == "release" and id(claim) not in used]
    return [claim for claim in released if not facts.is_disturbed(claim.start, claim.end)]


def _find_overtaker(facts: Facts, claim: Stay) -> Run | None:
    """Return the run that took the last slot from a claim, if it was claimed later and had been released less often."""

    def count_releases(job_id: str) -> int:
        # A job that was deferred before it started, for example for a missing key, has also waited for its turn.
        job = facts.jobs[job_id]
        earlier = [stay for stay in job.stays if stay.state == "active" and stay.start < claim.start]
        used = [facts.claim_of(run) for run in job.runs]
        return sum(stay.ended_by == "release" or (stay.ended_by == "delay" and stay not in used) for stay in earlier)

    started = [run for run in facts.runs if run.worker == claim.process and claim.start < run.start < claim.end]
    rivals = [run for run in started if (facts.claim_of(run) or claim).shard == claim.shard]
    if not rivals:  # Other shards and queues compete for the same slots, unless the job waits for its queue's cap.
        caps = facts.plan.caps_of(claim.queue)
        rivals = [run for run in started if all(run.queue in queues for queues, _ in caps)]
    if not rivals or claim.end - claim.start < _MIN_WAIT_FOR_SLOT or _lacks_process(facts, claim, rivals[-1]):
        return None
    members = [facts.runs[serial - 1] for serial in rivals[-1].batch] or rivals[-1:]
    is_later = any(facts.claimed_at(run) > claim.start for run in members)
    has_waited_less = all(count_releases(run.job_id) < max(count_releases(claim.job_id), 1) for run in members)
    return members[0] if is_later and has_waited_less else None


def _lacks_process(facts: Facts, claim: Stay, rival: Run) -> bool:
    """Return whether an async job took nothing from a `def` job, which another one kept out of the worker process."""
    declared = facts.jobs[claim.job_id].origin.declared
    if SYNC in rival.declared or SYNC not in declared:
        return False
    return any(
        (is_exclusive(declared) or is_exclusive(run.declared))
        and not (facts.plan.model_concurrency and {claim.queue, run.queue} <= set(facts.plan.model_queues))
        for run in facts.runs
        if SYNC in run.declared and (run.worker, run.task_process) == (claim.process, 0)
        if run.start <= rival.start < run.end
    )


class _Lane:
    """A lane's claims and runs in one shard, and when its own pauses and limits let a job start. Limit: shards."""

    def __init__(self, facts: Facts, shard: str, name: str | None) -> None:
        stays = [stay for stay in facts.stays if (stay.shard, stay.lane) == (shard, name)]
        self._name, self._queue = name, stays[0].queue
        self.shard = shard
        self.claims = [stay for stay in stays if stay.state == "active"]
        self.runs = [run for run in facts.runs if facts.claim_of(run) in self.claims]
        self.weights: dict[float, int] = {0: 1} | {
            action.start: action.event.options.get("weight", 1)
            for action in facts.actions
            if (action.event.do, action.event.queue, action.event.lane) == ("lanes.set_weight", self._queue, name)
            if action.verdict != "refused"
        }
        end = facts.snapshots[-1].start
        held_back = list(self._held_back(facts))

        def when_allowed(waits: list[Stay]) -> list[Period]:
            empty = within(0, end, gaps(0, end, [(stay.start, stay.end) for stay in waits]))
            return within(0, end, gaps(0, end, [*empty, *held_back]))

        pending = [stay for stay in stays if stay.state == "pending"]
        self.claimable = when_allowed(pending)
        # A job that a worker claims and releases has been waiting all along.
        self.startable = when_allowed(pending + [claim for claim in _unused_claims(facts) if claim in self.claims])

    def __str__(self) -> str:
        return f"lane {self._name}"

    def used(self, start: float, end: float) -> float:
        """Return its worker time per weight in a period. The jobs of a batch divide its time."""
        return sum(
            max(min(run.end, until, end) - max(run.start, since, start), 0)
            / max(len(run.batch), 1)
            / self.weights[since]
            for since, until in pairwise([*self.weights, inf])
            for run in self.runs
        )

    def is_working_off_backlog(self, time: float) -> bool:
        """Return whether it has had jobs to start ever since an earlier claim."""
        return any(start <= claim.start < time <= end for start, end in self.claimable for claim in self.claims)

    def _held_back(self, facts: Facts) -> Iterator[Period]:
        for run in self.runs:
            if facts.has_paused(run):
                yield run.end, (facts.claim_of(run) or run).end + PAUSE + TICK
        for setting in facts.settings:
            if setting.lane and setting.covers(self._queue, self._name, None):
                periods: list[Period] = [(0, inf)] if setting.name == "paused" else []
                if setting.name == "concurrency":  # A claim may precede an acknowledgement in the same instant.
                    periods += crowded([(claim.start, claim.end + 1e-6) for claim in self.claims], setting.value)
                elif setting.name == "rate":  # A late start takes another token. Limit: claimed jobs.
                    interval = 1 / parse_rate(setting.value)[0] + TICK
                    periods += [(each.start, each.start + interval) for each in (*self.claims, *self.runs)]
                yield from within(setting.start, setting.end + TICK, periods)


def _pairs(facts: Facts) -> Iterator[tuple[_Lane, _Lane]]:
    for shard in dict.fromkeys(claim.shard for claim in facts.claims):
        names = dict.fromkeys(stay.lane for stay in facts.stays if stay.shard == shard)
        if len(names) > 1:
            yield from permutations([_Lane(facts, shard, name) for name in names], 2)


def _leads(lane: _Lane, other: _Lane) -> Iterator[tuple[float, float, float]]:
    """Yield the intervals in which a lane could start jobs and another has gained most on it, and by how much."""
    changes = {time for run in (*lane.runs, *other.runs) for time in (run.start, run.end)}
    for start, end in lane.startable:
        since, lead = start, 0.0
        for before, time in pairwise([start, *sorted(each for each in changes if start < each < end), end]):
            lead += (gain := other.used(before, time) - lane.used(before, time))
            if lead <= 0:
                since, lead = time, 0
            elif gain > 0:
                yield since, time, lead


def _bound(facts: Facts, shard: str, start: float, end: float) -> float:
    """Return the allowed lead: 2 * (the peak number of claimed jobs + 1) * the longest job so far."""
    claims = [claim for claim in facts.claims if claim.shard == shard and claim.start < end]
    runs: dict[object, Run] = {facts.claim_of(run): run for run in facts.runs}
    held = [(claim.start, runs.get(claim, claim).end) for claim in claims]
    changes = sorted([*((since, 1) for since, _ in held), *((until, -1) for _, until in held)])
    peak = max(accumulate(change for _, change in changes), default=0)
    longest = max([_MIN_JOB, *(runs[claim].end - runs[claim].start for claim in claims if claim in runs)])
    unreported = sum(  # Limit: worker faults.
        any(fault.process == claim.process for fault in facts.worker_faults(claim.start, claim.end))
        for claim in claims
        if claim.end >= start
    )
    return (2 * (peak + 1) + unreported) * longest


def _is_quiet(facts: Facts, lane: _Lane, other: _Lane, time: float) -> bool:
    since = max((each.end for each in (*lane.claims, *lane.runs) if each.start < time), default=None)
    return since is None or other.used(since, time) > _bound(facts, lane.shard, since, time)
