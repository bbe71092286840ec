"""Arranges a history by job, and derives what the documentation says should follow from each observation.

A check may only excuse what the simulator's README lists under "Limits". `Limit: name.` in a comment cites one.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import pairwise
from math import inf
from typing import Any, Literal, NamedTuple

from msgspec.structs import replace as replace_fields

from tests.simulator.history import (
    Action,
    Deploy,
    Details,
    Effect,
    Enqueue,
    Fault,
    History,
    Listed,
    Record,
    Run,
    Snapshot,
    Stay,
    Step,
    TaskErasure,
)
from tests.simulator.plan import (
    BACKOFF,
    CANCEL_TIMEOUT,
    KEY_LIMITED,
    LEASE,
    LOOP_ITEMS,
    MAIN,
    MAX_ATTEMPTS,
    PAUSE,
    PAUSE_KEY,
    REFUSAL,
    RERUN,
    RESUME_KEY,
    SHUTDOWN_TIMEOUT,
    SIGNAL,
    SIGNAL_TIMEOUT,
    SYNC,
    Call,
    Event,
    Options,
)

TICK = 0.012
"""The error of a time that has passed through the server's clock."""
TRANSIT = 0.15
"""How long a claim, a notification or a delayed acknowledgement can be under way."""
RECONNECT = 2.0
RECOVERY = LEASE + 10
"""After a fault, a lease has to expire and be reaped, and a gate has to be checked."""
RESERVATION = 5.0
"""How long a limit keeps a slot for a job that it has unblocked."""
SWEEP = 1.0
"""How often workers look for gates that have changed or whose pause has ended, and for jobs that await their hooks."""
OUTBOX_PAUSE = 5.0
"""How long a producer with an outbox leaves the server alone after a failure."""
IDLE_ADVANCE = 17.0
"""How long idle workers can take to notice that an operator has removed a node of a workflow."""

WORKFLOWS = ("chain", "group", "chord", "optional", "always", "on_error")
BY_NAME = ("task_by_name", RERUN)
CANCELS = ("jobs.cancel", "bulk.cancel", "workflows.cancel", "workflows.delete")
REMOVALS = (
    "jobs.remove",
    "bulk.remove",
    "bulk.erase",
    "jobs.purge",
    "lanes.purge",
    "jobs.trim_dead",
    "jobs.free_memory",
)
DELETIONS = (*CANCELS, *REMOVALS)
REVIVALS = ("jobs.reprocess", "bulk.retry", "workflows.retry")
RESCHEDULES = ("jobs.promote_now", "jobs.reschedule", "bulk.run_now", *REVIVALS)
MOVES = ("bulk.move", "lanes.reassign")

RATE_LIMITS = ("rate_limited", KEY_LIMITED)
SNOOZES = ("snooze", *RATE_LIMITS)
POSTPONEMENTS = (*SNOOZES, "suspended")
"""The outcomes with which a run asks to be called again."""

_FORWARDED = ("jobs.signal", "jobs.cancel")
_LEASE_FAULTS = {"freeze", "partition", "outage", "lost_reply", REFUSAL}
NO_EFFECT = ("refused", "NotDead", "NotScheduled", "AlreadyDead", "Locked", "Gone", "NotInLane")

Verdict = Literal["completed", "dead", "retry", "wait", "cancelled", "deleted", "lost", "undo"]
"""What becomes of a claimed job. It is "lost" if its lease expires. "undo" is a final failure with undos to run."""


def overlaps(record: Record, start: float, end: float) -> bool:
    return record.start <= end and start <= record.end


def option(enqueue: Enqueue, name: str, default: Any = None) -> Any:
    """Return the value of an option that the producer applies."""
    is_known = enqueue.route not in BY_NAME or name == "queue"
    value = enqueue.call.options.get(name, enqueue.declared.get(name) if is_known else None)
    return default if value is None else value


def uniqueness(enqueue: Enqueue) -> Options | None:
    unique = option(enqueue, "unique", {} if "unique_key" in enqueue.call.options else None)
    return None if unique is False or enqueue.route in WORKFLOWS else unique


def unique_key(enqueue: Enqueue) -> tuple[object, ...] | None:
    """Return a value that equivalent calls share."""
    if (unique := uniqueness(enqueue)) is None:
        return None
    call = enqueue.call
    compared = None if "by" in unique or "max_size" in enqueue.declared else call.key
    identity = ("chosen", call.options["unique_key"]) if "unique_key" in call.options else compared
    return call.task, option(enqueue, "queue", MAIN), option(enqueue, "lane"), identity


def is_debounced(enqueue: Enqueue) -> bool:
    return "debounce" in (uniqueness(enqueue) or {})


def delay(enqueue: Enqueue) -> float:
    debounce = 0 if enqueue.route == "schedule" else (uniqueness(enqueue) or {}).get("debounce", 0)
    return float(option(enqueue, "delay", option(enqueue, "at", debounce)))


def batch_wait(declared: Options) -> float:
    return float(declared.get("max_wait", 1) if "max_size" in declared else 0)


def backoffs(declared: Options) -> list[float]:
    """Return the delay after each failed attempt of a task. The last delay repeats."""
    delays = declared.get("backoff", BACKOFF)
    return delays if isinstance(delays, list) else [delays]


def attempt_limit(declared: Options) -> int:
    """Return a task's `max_attempts`, which is by default high enough to use each delay."""
    return int(declared.get("max_attempts", max(MAX_ATTEMPTS, len(backoffs(declared)) + 1)))


def parse_rate(rate: str) -> tuple[int, int]:
    per_second, burst, *_ = *map(int, re.findall(r"\d+", rate)), 1
    return per_second, burst


def limit_key(limit: Options, call: Call, lane: str | None) -> tuple[object, ...]:
    """Return the name, key and lane under which a limit counts a call."""
    return limit.get("name", call.task), call.key if "key" in limit else None, "per_lane" in limit and lane


def quotas(limit: Options) -> list[tuple[int, int, bool]]:
    """Return the count and the period of each quota of a limit, and whether it adds up costs."""
    return [
        (*parse_rate(text), name == "cost_quota") for name in ("quota", "cost_quota") for text in limit.get(name, ())
    ]


def selects(action: Action, job_id: str, job: Listed) -> bool:
    """Return whether an action on one job or on many applies to a listed one."""
    event = action.event
    if action.target:
        return action.target == job_id
    return (
        job.queue == event.queue
        and job.state in _selected_states(event)
        and event.task in (None, job.task)
        and event.lane in (None, job.lane)
    )


def _selected_states(event: Event) -> list[str]:
    return {
        "jobs.purge": ["pending", "blocked", *(["delayed", "retrying"] if event.options else [])],
        "lanes.purge": ["pending", "blocked"],
        "jobs.repair": [],
    }.get(event.do, [event.state or "dead"])


def may_act_at(action: Action, time: float) -> bool:
    """Return whether an action can reach the server at a time. Limit: lost replies. Limit: outbox."""
    return action.start <= time < inf and (time <= action.end or action.verdict == "unknown")


def may_have_changed(action: Action, stay: Stay) -> bool:
    """Return whether a job was asked to stop during an action, or the action's process took it out of a state."""
    is_own = stay.ended_for == ("producer" if action.event.remote else "operator")
    return (is_own and may_act_at(action, stay.end)) or may_act_at(action, stay.cancelled_at)


class Setting(NamedTuple):
    """A pause or a limit, and when it was in effect. A `lane` of "*" stands for each lane."""

    name: str
    queue: str
    lane: str | None
    task: str | None
    value: Any
    start: float
    end: float

    def covers(self, queue: str, lane: str | None, task: str | None) -> bool:
        return self.queue == queue and self.lane in (None, lane, lane and "*") and self.task in (None, task)


@dataclass(eq=False)
class Job:
    """Everything that was observed about one job. The first of its `enqueues` created it.

    Attributes:
        source: If it is a copy from a step, the job that it was made from.
        replays: Its visits to the `kept_results`. They do no work, so `Facts.steps` leaves them out.
    """

    id: str
    enqueues: list[Enqueue] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    sightings: list[tuple[float, Listed]] = field(default_factory=list)
    actions: list[Action] = field(default_factory=list)
    stays: list[Stay] = field(default_factory=list)
    source: "Job | None" = None
    replays: list[Step] = field(default_factory=list)

    @property
    def kept(self) -> dict[str, str]:
        """The records of the steps that a copy has started with, by name."""
        return self.stays[0].steps if self.source else {}

    @property
    def kept_results(self) -> set[str]:
        """The names of those that have not failed. A retry calls a failed one again if that has ended the copy."""
        return {name for name, record in self.kept.items() if record.split()[1] != "failed"}

    @property
    def lineage(self) -> list["Job"]:
        """The jobs whose steps were handed down to this one, which comes last."""
        return [*self.source.lineage, self] if self.source else [self]

    @property
    def replaces(self) -> "Job | None":
        """The source of a copy, if that was dead."""
        return self.source if self.source and self.source.was_dead(self.arrived_at, self.arrived_at) else None

    @property
    def origin(self) -> Enqueue:
        return self.enqueues[0]

    def underwent(self, names: Collection[str], start: float = 0, end: float = inf) -> list[Action]:
        """Return the actions with these names that affected the job in a period, or may have."""
        actions = [action for action in self.actions if action.event.do in names and action.start <= end]
        return [action for action in actions if start <= action.end or self._may_be_relayed(action, start, end)]

    def _may_be_relayed(self, action: Action, start: float, end: float) -> bool:
        """Return whether a cancellation in a transaction may have arrived in a later period. Limit: outbox."""
        if action.event.do != "jobs.cancel" or "transaction" not in action.event.options:
            return False
        arrivals = [stay.cancelled_at for before, stay in pairwise(self.stays) if before.cancelled_at == inf]
        return any(start <= time <= end for time in arrivals if time < inf)

    def revivals(self, start: float, end: float = inf) -> list[Action]:
        """Return the retries that took effect in a period. That of a workflow reaches a node after its dependencies."""
        actions = self.underwent(REVIVALS, start, end)
        for stay, after in pairwise(self.stays):
            if after.revivals > stay.revivals and stay.ended_by != "reprocess" and start <= stay.end <= end:
                actions += [
                    each for each in self.underwent(["workflows.retry"], 0, stay.end)[-1:] if each not in actions
                ]
        return actions

    def revived_at(self, before: float) -> float:
        """Return when an operator last retried the job while it was certainly dead, or 0."""
        actions = [action for action in self.underwent(REVIVALS[:2], 0, before) if not action.event.remote]
        dead = [action for action in actions if self.id in action.before and action.before[self.id].state == "dead"]
        return max((action.end for action in dead if action.end < before), default=0)

    @property
    def arrived_at(self) -> float:
        return self.stays[0].start if self.stays else inf

    def created_at(self, by: float) -> float:
        """Return when the server last created the job, which a resend or the retry of a workflow can do again."""
        returns = [stay.start for before, stay in pairwise(self.stays) if before.end < stay.start <= by]
        return max(returns, default=self.arrived_at)

    def stay_at(self, time: float) -> Stay | None:
        return next((stay for stay in self.stays if stay.start <= time < stay.end), None)

    def stay_after(self, stay: Stay) -> Stay | None:
        """Return where the job went from a state, unless it has remained there or has left the server."""
        if stay.ended_by.startswith(("complete", "purge", "remove", "erase")):
            return None
        latest = inf if stay.ended_by == "begin_move" else stay.end
        return next(
            (each for each in self.stays[self.stays.index(stay) + 1 :] if stay.end <= each.start <= latest), None
        )

    @cached_property
    def last_stays(self) -> list[Stay]:
        """The last state of the job, for each time that it was created."""
        return [stay for stay in self.stays if self.stay_after(stay) is None]

    @property
    def ends(self) -> list[float]:
        """The times at which the job has died, or has left the server alive."""
        deaths = [stay.start for stay in self.stays if stay.state == "dead"]
        for stay in self.stays:
            if stay.state == "dead" and (after := self.stay_after(stay)) and after.state == "dead":
                deaths.remove(after.start)  # It was only moved.
        return sorted(deaths + [stay.end for stay in self.last_stays if stay.state != "dead" and stay.end < inf])

    def begins_undos(self, claim: Stay) -> bool:
        """Return whether a claim would have ended the job, if that had no undos to run."""
        after = self.stay_after(claim)
        return after is not None and after.is_undoing and not claim.is_undoing

    def was_deleted(self, by: float) -> bool:
        return any(stay.end <= by and not stay.ended_by.startswith("complete") for stay in self.last_stays)

    def was_dead(self, start: float, end: float) -> bool:
        return any(stay.state == "dead" and overlaps(stay, start, end) for stay in self.stays)

    def lost_claims(self, start: float, end: float) -> list[Stay]:
        """Return the claims whose lease has expired in a period. Limit: worker faults."""
        return [stay for stay in self.stays if stay.ended_by == "reap" and start <= stay.end <= end]

    def outlives_expiry(self, time: float) -> bool:
        """Return whether the job had finished steps or undos, or was retried once expired. Limit: manual retries."""
        past = [stay for stay in self.stays if stay.start <= time]
        was_retried = any(stay.is_expired and stay.ended_by == "reprocess" and stay.end <= time for stay in past)
        return was_retried or any(stay.has_work or stay.has_undos for stay in past[-1:])

    def last_run(self, before: float) -> Run | None:
        return next((run for run in reversed(self.runs) if run.start <= before), None)

    def __str__(self) -> str:
        return f"job #{self.origin.call.number}"


class Facts:
    def __init__(self, history: History) -> None:
        self.history = history
        self.plan = history.plan
        self.enqueues = {record.call.number: record for record in history.all(Enqueue)}
        self.events = {call.number: event for event in self.plan.events for call in event.calls}
        self.events |= {n: Event(e.start, RERUN, [e.call]) for n, e in self.enqueues.items() if e.route == RERUN}
        self.runs = history.all(Run)
        self.actions = history.all(Action)
        self.faults = history.all(Fault)
        self.snapshots = history.all(Snapshot)
        self.stays = history.all(Stay)
        self.claims = [stay for stay in self.stays if stay.state == "active"]
        self.deploys = [Deploy(start=0, tasks=self.plan.tasks), *history.all(Deploy)]
        self.settings = list(self._find_settings())
        self.steps = defaultdict[int, list[Step]](list)
        for step in history.all(Step):
            self.steps[step.serial].append(step)
        self.effects = defaultdict[int, list[Effect]](list)
        for effect in history.all(Effect):
            self.effects[effect.serial].append(effect)
        self.jobs: dict[str, Job] = {}
        self._collect_jobs()
        self.lives = {job.id: self._split_lives(job) for job in self.jobs.values()}
        self.all_lives = [life for lives in self.lives.values() for life in lives]
        self._verdicts = {run: self._find_verdict(run) for run in self.runs}

    def _collect_jobs(self) -> None:
        for number, enqueue in self.enqueues.items():
            if enqueue.job_id is not None:
                self._link(enqueue.job_id, number)
        for run in self.runs:
            self._link(run.job_id, run.number).runs.append(run)
        listings = [(action.start, action.before) for action in self.actions]
        listings += [(snapshot.start, snapshot.jobs) for snapshot in self.snapshots]
        for time, listing in sorted(listings, key=lambda pair: pair[0]):
            for job_id, listed in listing.items():
                if listed.number is not None:
                    self._link(job_id, listed.number).sightings.append((time, listed))
        for job in self.jobs.values():
            job.enqueues.sort(key=lambda enqueue: (enqueue.outcome == "duplicate", enqueue.start))
            job.stays = [stay for stay in self.stays if stay.job_id == job.id]
        self._link_copies()
        self.actions = [*map(self._forward, self.actions)]
        for job in self.jobs.values():
            job.actions = [action for action in self.actions if self._may_affect(action, job)]

    def _link_copies(self) -> None:
        for copy in (job for job in self.jobs.values() if job.id in self.history.sources):
            copy.source = self.jobs[self.history.sources[copy.id]]
            for run in copy.runs:
                copy.replays += [step for step in self.steps[run.serial] if step.name in copy.kept_results]
                self.steps[run.serial] = [step for step in self.steps[run.serial] if step not in copy.replays]

    def replacements(self, job_id: str, by: float) -> list[Job]:
        """Return the copies that a dead job had got by a time, oldest first."""
        copies = [job for job in self.jobs.values() if job.replaces and job.replaces.id == job_id]
        return sorted((copy for copy in copies if copy.arrived_at <= by), key=lambda copy: copy.arrived_at)

    def _forward(self, action: Action) -> Action:
        """Address a signal or a cancellation to the copy that it has to reach."""
        copies = self.replacements(action.target, action.start) if action.event.do in _FORWARDED else []
        if action.verdict == "CancelRequested" and not copies:  # It may have found a copy that is newer. Limit: races.
            newer = self.replacements(action.target, action.end)
            copies = [copy for copy in newer if any(stay.cancelled_at <= action.end for stay in copy.stays)]
        return self._forward(replace_fields(action, target=copies[-1].id)) if copies else action

    def _link(self, job_id: str, number: int) -> Job:
        job = self.jobs.setdefault(job_id, Job(job_id))
        if self.enqueues[number] not in job.enqueues:
            job.enqueues.append(self.enqueues[number])
        return job

    def _may_affect(self, action: Action, job: Job) -> bool:
        event = action.event
        if event.do == RERUN or event.options.get("transaction") == "rollback":
            return False
        if action.verdict in NO_EFFECT and not (
            event.remote and self.is_disturbed(action.start, action.end, "producer")
        ):
            return False
        if event.do.startswith("workflows."):
            is_ignored = action.verdict == "False" and event.do != "workflows.delete" and not event.remote
            return not is_ignored and self.events.get(event.job or 0) is self.events[job.origin.call.number]
        if (
            event.do in REVIVALS
            and job.id in action.after
            and action.after[job.id].state == "dead"
            and not event.remote
        ):
            return False
        if action.target:
            # It may arrive after the job has got this copy. Limit: races.
            is_forwarded = event.do in _FORWARDED and may_act_at(action, job.arrived_at)
            return action.target == job.id or (is_forwarded and job in self.replacements(action.target, inf))
        if event.remote:
            states = {"scheduled" if state in ("delayed", "retrying") else state for state in _selected_states(event)}
            is_selected = event.task in (None, job.origin.call.task) and any(
                stay.queue == event.queue and stay.state in states and event.lane in (None, stay.lane)
                for stay in job.stays
                if may_act_at(action, max(stay.start, action.start)) and stay.end >= action.start
            )
            return is_selected and any(may_have_changed(action, stay) for stay in job.stays)
        return job.id in action.before and selects(action, job.id, action.before[job.id])

    def _find_settings(self) -> Iterator[Setting]:
        declaration = Action(start=0, event=Event(0, "jobs.set_limits", options=self.plan.limits))
        current: dict[tuple[object, ...], Setting] = {}
        for action in (declaration, *self.actions):
            event = action.event
            for name, value in _changes(event).items() if action.verdict != "refused" else ():
                subject = name.removeprefix("lane_"), event.queue, "*" if "lane_" in name else event.lane, event.task
                end = action.start + event.seconds if event.do.endswith("pause_for") else inf
                if previous := current.pop(subject, None):
                    yield previous._replace(end=min(previous.end, action.start))
                    end = max(end, previous.end)
                if value:
                    current[subject] = Setting(*subject, value, action.start, end)
        yield from current.values()

    # Faults

    def is_disturbed(self, start: float, end: float, process: str | None = None) -> bool:
        """Return whether a process, or else any, had a fault in a period or was still reconnecting."""
        return any(
            process in (None, fault.process) and overlaps(fault, start - RECONNECT, end) for fault in self.faults
        )

    def delayed_until(self, time: float, process: str | None = None) -> float:
        """Return until when faults of a process, or else of any, can delay what is due. Limit: worker faults."""
        for fault in self.faults:
            is_relevant = process in (None, fault.process) and fault.kind not in ("shutdown", "evict")
            if is_relevant and fault.start <= time:
                time = max(time, fault.end + RECOVERY)
        return time

    def worker_faults(self, start: float, end: float) -> list[Fault]:
        """Return the faults of workers in a period or just before. A graceful stop is none. Limit: worker faults."""
        faults = [fault for fault in self.faults if fault.process.startswith("worker") and fault.kind != "shutdown"]
        return [fault for fault in faults if overlaps(fault, start - RECONNECT, end)]

    def was_erased(self, job: Job, by: float) -> bool:
        """Return whether an operator has erased a job after it had completed."""
        return any(job.id in each.erased for each in self.history.all(TaskErasure) if each.start <= by)

    def may_have_dropped_records(self, by: float) -> bool:
        """Return whether results and other records of finished work may have given way. Limit: full server."""
        return any(fault.kind in ("full", "evict") and fault.start <= by for fault in self.faults)

    def may_lack_history(self, run: Run, by: float) -> bool:
        """Return whether the history may have no record of the job that a run has completed."""
        is_kept = self.plan.history and not self.plan.max_history and run.declared.get("history", True)
        return not is_kept or self.may_have_dropped_records(by) or self.was_erased(self.jobs[run.job_id], by)

    def fault_kinds(self, run: Run) -> list[str]:
        start, end = run.start - batch_wait(run.declared) - RECONNECT, run.end + TRANSIT
        return [fault.kind for fault in self.faults if fault.process == run.worker and overlaps(fault, start, end)]

    def kept_lease(self, run: Run) -> bool:
        """Return whether the worker was healthy for as long as the code ran. Limit: worker faults.

        Faults that together last no longer than the interval between two renewals are no excuse.
        """
        if not _LEASE_FAULTS.intersection(self.fault_kinds(run)):
            return True
        period = run.start - batch_wait(run.declared) - LEASE, run.end + LEASE
        faults = [fault for fault in self.worker_faults(*period) if fault.process == run.worker]
        if any(fault.kind not in _LEASE_FAULTS for fault in faults):
            return False
        return (
            max(fault.end for fault in faults) - faults[0].start < LEASE / 3 + TICK
            or sum(fault.end - fault.start + TRANSIT for fault in faults) < LEASE / 3
        )

    def is_undisturbed(self, run: Run) -> bool:
        """Return whether the worker had no fault that could delay a message of the run. Limit: worker faults."""
        return not _LEASE_FAULTS.intersection(self.fault_kinds(run))

    def was_told_to_stop(self, process: str | None, by: float) -> bool:
        return any(fault.process == process and fault.stops_at <= by for fault in self.faults)

    def shutdown_deadline(self, run: Run) -> float:
        """Return the earliest time at which a shutdown may interrupt a run."""
        stops = [fault.stops_at for fault in self.faults if fault.process == run.worker]
        return min(stops, default=inf) + SHUTDOWN_TIMEOUT - TICK

    def given_up_at(self, run: Run) -> float:
        """Return the earliest time at which a shutdown may end without a run. It does not wait for a stuck one."""
        deadline = self.shutdown_deadline(run)
        stopped_at = min(run.start + self.timeout(run), self.cancelled_at(run))
        stuck_at = min(deadline + CANCEL_TIMEOUT, stopped_at + self.cancel_timeout(run))
        # A drain has no deadline, but does not wait for a stuck run either.
        drains = [fault.start for fault in self.faults if fault.process == run.worker and fault.kind == "shutdown"]
        return max(min([deadline - SHUTDOWN_TIMEOUT, *drains]), stuck_at)

    def is_acknowledged(self, run: Run) -> bool:
        return self.kept_lease(run) and run.outcome != "killed" and "kill" not in self.fault_kinds(run)

    def stores_successes(self, run: Run) -> bool:
        """Return whether the worker lasts long enough to store every step of a run whose function has returned.

        A timeout is no excuse. A shutdown is one only if it may end without the run. Limit: interrupted steps.
        """
        faults = [each for each in self.worker_faults(run.start, run.end + TRANSIT) if each.process == run.worker]
        reachable_at = max([run.end, *(each.end + RECONNECT for each in faults)])
        return self.is_acknowledged(run) and reachable_at + TRANSIT < self.given_up_at(run)

    def is_certain(self, enqueue: Enqueue) -> bool:
        """Return whether the call reached the server once, before it returned, and reported what happened there.

        Limit: lost replies. Limit: outbox.
        """
        if enqueue.route == "outbox":
            is_bounded = any(setting.name == "max_backlog" for setting in self.settings)
            is_bounded |= any(fault.kind == "full" and fault.start <= enqueue.end for fault in self.faults)
            if any(stay.job_id == enqueue.job_id and enqueue.start <= stay.start <= enqueue.end for stay in self.stays):
                return not self.is_disturbed(enqueue.start, enqueue.end, "producer")
            return not is_bounded and not self.is_disturbed(0, enqueue.end, "producer")  # It may wait in the outbox.
        if self._was_stored_in_outage(enqueue) or (is_debounced(enqueue) and self.may_be_diverted(enqueue)):
            return False
        is_direct = enqueue.route != "schedule" and enqueue.route not in WORKFLOWS
        return is_direct and not self.is_disturbed(enqueue.start, enqueue.end, "producer")

    def _was_stored_in_outage(self, enqueue: Enqueue) -> bool:
        """Return whether a call went to the outbox without a round trip, because the server had recently failed."""
        return (
            (enqueue.outcome, enqueue.end) == ("accepted", enqueue.start)
            and self.plan.has_outbox
            and self.is_disturbed(enqueue.start - OUTBOX_PAUSE, enqueue.end, "producer")
        )

    def may_be_diverted(self, enqueue: Enqueue) -> bool:
        """Return whether an ordered or debounced call may have been stored behind rows that wait in the outbox."""
        earlier = [each for each in self.enqueues.values() if each.route == "outbox" and each.start < enqueue.start]
        keeps_order = is_debounced(enqueue) or bool(enqueue.declared.get("limit", {}).get("ordered"))
        # A row stays until a worker has relayed it, and a call behind it has to wait too if the server is full.
        is_full = any(f.kind == "full" and f.start <= enqueue.end and enqueue.start <= f.end for f in self.faults)
        return keeps_order and any(is_full or not self.is_certain(each) for each in earlier)

    def may_be_resent(self, job: Job) -> bool:
        """Return whether a resend may have created the job again, as it had left no trace. Limit: lost replies."""
        call = job.origin
        if call.route in ("outbox", "schedule", *WORKFLOWS) or not self.is_disturbed(call.start, call.end, "producer"):
            return False
        if len(job.last_stays) < 2:
            return False
        until = inf if call.route == RERUN else call.end  # The record of a copy ends when it is first seen.
        is_superseded = any(other.start < until for other in self.successors(job))
        return (
            is_superseded or bool(job.underwent((*DELETIONS, *MOVES), 0, until)) or self.may_have_dropped_records(until)
        )

    def restarts(self, job: Job) -> list[Action]:
        """Return the retries that may have created the job of a workflow's node again, such as that of a clean-up.

        Limit: manual retries.
        """
        call = job.origin.call
        if len(job.last_stays) < 2:
            return []
        if job.origin.route == "always" and call is self.events[call.number].calls[-1]:
            return [action for action in self.actions if action.event.do in REVIVALS and action.end > job.origin.start]
        return job.underwent(["workflows.retry"])

    def _split_lives(self, job: Job) -> list[Job]:
        """Split a job wherever it was created again, without its past. Limit: lost replies. Limit: manual retries."""
        if not (self.may_be_resent(job) or self.restarts(job)):
            return [job]
        cuts = [0, *(job.stays.index(stay) + 1 for stay in job.last_stays)]
        parts = [job.stays[start:end] for start, end in pairwise(cuts)]
        periods = pairwise([0, *(stays[0].start for stays in parts[1:]), inf])
        return [
            replace(
                job,
                stays=stays,
                runs=[run for run in job.runs if self.claim_of(run) in stays],
                sightings=[(time, listed) for time, listed in job.sightings if start < time < end],
                actions=[action for action in job.actions if overlaps(action, start, end)],
            )
            for stays, (start, end) in zip(parts, periods, strict=True)
        ]

    def life_at(self, job: Job, time: float) -> Job:
        first, *later = self.lives[job.id]
        return next((life for life in reversed(later) if life.arrived_at <= time), first)

    # Runs

    def claim_of(self, run: Run) -> Stay | None:
        claims = [stay for stay in self.jobs[run.job_id].stays if stay.state == "active" and stay.token == run.token]
        return next((claim for claim in reversed(claims) if claim.start <= run.start), None)

    def claimed_at(self, run: Run) -> float:
        return (self.claim_of(run) or run).start

    def is_blocking(self, run: Run) -> bool:
        """Return whether a run does its work in one blocking call, which nothing can interrupt. Limit: threads."""
        first = self.runs[run.batch[0] - 1] if run.batch else run
        return SYNC in run.declared and self.enqueues[first.number].call.blocks

    def timeout(self, run: Run) -> float:
        for options in (self.enqueues[run.number].call.options, run.declared):
            if options.keys() & {"timeout", "hard_timeout"}:
                return float(options.get("timeout") or options.get("hard_timeout", inf))
        return inf

    def has_outlasted_timeout(self, run: Run) -> bool:
        return run.end >= run.start + self.timeout(run) - TICK

    def has_timed_out(self, run: Run) -> bool:
        return run.interrupted_at < inf and run.interrupted_at >= run.start + self.timeout(run) - TICK

    def cancel_timeout(self, run: Run) -> float:
        return float(run.declared.get("cancel_timeout", CANCEL_TIMEOUT))

    def max_attempts(self, run: Run) -> int:
        enqueue, claim = self.enqueues[run.number], self.claim_of(run)
        # A job keeps a stored limit, even if a later release declares another.
        stored = claim and claim.max_attempts
        is_kept = stored in self.storable_limits(self.jobs[run.job_id], run.start)
        return int(option(enqueue, "max_attempts", stored if is_kept else attempt_limit(run.declared)))

    def storable_limits(self, job: Job, time: float) -> set[int]:
        """Return the declared attempt limits that a worker may have stored with a job, or its source, by a time.

        A worker does so at the start of an attempt that would be recovered wrongly under the workers' default.
        """
        declared = {attempt_limit(deploy.tasks[job.origin.call.task]) for deploy in self.deploys}
        claims = [stay for each in job.lineage for stay in each.stays if stay.state == "active" and stay.start <= time]
        counted = max((claim.token - claim.uncounted for claim in claims), default=0)
        return {limit for limit in declared if (claims and limit == 1) or counted >= MAX_ATTEMPTS < limit}

    def starts_once(self, run: Run) -> bool:
        """Return whether a run must not be repeated if it is cut off."""
        return self.max_attempts(run) == 1 and not run.is_undoing

    def cancelled_at(self, run: Run) -> float:
        """Return when the server got a request to stop a run, if that was before the acknowledgement.

        A cancellation does not stop undos. Limit: cancelled steps.
        """
        return claim.cancelled_at if (claim := self.claim_of(run)) and not run.is_undoing else inf

    def verdict(self, run: Run) -> Verdict | None:
        """Return what must become of the job after a run. After a race, that is what the server shows to have won.

        It is None if the server does not show that, or if the run may be lost.
        """
        return self._verdicts[run]

    def _find_verdict(self, run: Run) -> Verdict | None:
        verdicts = self.allowed_verdicts(run)
        if "lost" in verdicts:
            return None
        if len(verdicts) > 1:
            verdicts &= self.stored_verdicts(run)
        return verdicts.pop() if len(verdicts) == 1 else None

    def stored_verdicts(self, run: Run) -> set[Verdict]:
        """Return the verdicts that fit the way in which a run's claim has ended on the server."""
        job, claim = self.jobs[run.job_id], self.claim_of(run)
        if claim is None or claim.end == inf:
            return set()
        if (after := job.stay_after(claim)) is None:
            return {"completed" if claim.ended_by.startswith("complete") else "deleted"}
        if claim.ended_by == "retry" and job.begins_undos(claim):
            return {"undo"}
        if claim.ended_by == "retry":
            return {"retry"} if after.state == "scheduled" else {"dead", "cancelled"}
        if claim.ended_by == "reap":  # A late completion counts unless the job has been claimed again.
            return {"completed" if after.ended_by.startswith("complete") else "lost"}
        # A cancelled job that has steps is released, and its next claim ends it.
        return {"wait", "cancelled"} if job.source or any(self.steps[each.serial] for each in job.runs) else {"wait"}

    def allowed_verdicts(self, run: Run) -> set[Verdict]:
        """Return what may become of the job after a run. Only a limit allows more than one."""
        if self.stored_verdicts(run) == {"deleted"}:  # `accepted_jobs_end` asks for the reason.
            return {"deleted"}
        verdicts = self._apply_cancellation(run, self._apply_timeout(run, self._own_verdicts(run)))
        if "dead" in verdicts and self.stored_verdicts(run) == {"undo"}:  # `undos_run_exactly_when_due` knows if so.
            verdicts = verdicts - {"dead"} | {"undo"}
        is_interrupted = run.outcome == "interrupted" or run.interrupted_at < inf
        if is_interrupted and self._has_finished_undos(run):  # Another attempt would have nothing to do.
            verdicts |= {"cancelled" if self._is_undone_on_request(run) else "dead"}
        is_given_up = run.end > self.given_up_at(run)  # Limit: threads.
        must_count = self.starts_once(run) or self.has_outlasted_timeout(run)
        if not self.is_acknowledged(run) or (is_given_up and must_count):  # Limit: worker faults.
            verdicts |= {"lost"}
        may_be_released = not self.starts_once(run) or self.cancelled_at(run) < inf
        if may_be_released and (is_given_up or not self.is_acknowledged(run)):
            verdicts |= {"wait"}
        return verdicts

    def _own_verdicts(self, run: Run) -> set[Verdict]:
        """Judge a run by what its code has done, and by whether a shutdown had told it to stop."""
        if run.outcome == "success":
            return {"completed"}
        if run.is_undoing and run.outcome == "fail":  # The job ends for the reason that began its undos.
            return {"cancelled" if self._is_undone_on_request(run) else "dead"}
        if run.outcome in POSTPONEMENTS:
            return {"wait"}
        is_final = run.outcome == "lookup_error" and {"retry_on", "never_retry", "retry_strategy"} & run.declared.keys()
        if is_final or run.outcome in ("fail", "step_failed"):
            # A shutdown may come first while it waits for the steps of other branches. Limit: interrupted steps.
            calls = self.effects[run.serial]
            is_cut_off = any(self.shutdown_deadline(run) <= call.interrupted_at < inf for call in calls)
            return {"dead", self._shutdown_verdict(run)} if is_cut_off else {"dead"}
        # A call to echomq that has lost its connection also counts as an interruption.
        has_failed = run.outcome != "interrupted" or not self.is_undisturbed(run)
        return self._apply_shutdown(run, self._failure(run) if has_failed else set())

    def _shutdown_verdict(self, run: Run) -> Verdict:
        return "dead" if self.starts_once(run) else "wait"

    def _apply_shutdown(self, run: Run, verdicts: set[Verdict]) -> set[Verdict]:
        return self._overrule(run, verdicts, {self._shutdown_verdict(run)}, self.shutdown_deadline(run))

    def _has_finished_undos(self, run: Run) -> bool:
        claim = self.claim_of(run)
        after = claim and self.jobs[run.job_id].stay_after(claim)
        return run.is_undoing and after is not None and not after.has_undos

    def _is_undone_on_request(self, run: Run) -> bool:
        """Return whether a run has finished the undos of a cancellation. If any are left, the job has failed."""
        job, claim = self.jobs[run.job_id], self.claim_of(run)
        after = claim and job.stay_after(claim)
        first = [stay for stay in job.stays if stay.end <= run.start and job.begins_undos(stay)][-1]
        has_failed = first.ended_by == "reap" or first in map(self.claim_of, job.runs)
        return not has_failed and not (after and after.has_undos)

    def _failure(self, run: Run) -> set[Verdict]:
        retries = self.retries_after(run)
        counts = (0, run.retries) if retries is None else (retries,)
        return {"dead" if count + 1 >= self.max_attempts(run) else "retry" for count in counts}

    def _apply_timeout(self, run: Run, verdicts: set[Verdict]) -> set[Verdict]:
        failure = self._failure(run)
        is_in_step = any(step.end == inf for step in self.steps[run.serial])
        if not self.starts_once(run) and (is_in_step or (len(run.batch) > 1 and "dead" in failure)):
            failure.add("wait")  # Limit: shared attempts.
        # A shutdown does not release a run that is already stuck, so its timeout counts.
        is_stuck_first = run.start + self.timeout(run) + self.cancel_timeout(run) <= self.shutdown_deadline(run) + TICK
        failure = self._apply_shutdown(run, failure) | (failure if is_stuck_first else set())
        if is_in_step and run.outcome == "suspended":
            failure.add("wait")
        return self._overrule(run, verdicts, failure, run.start + self.timeout(run) - TICK)

    def _apply_cancellation(self, run: Run, verdicts: set[Verdict]) -> set[Verdict]:
        if verdicts == {"completed"}:  # It has returned without noticing a cancellation, however late.
            return verdicts
        overruled = self._overrule(run, verdicts - {"completed"}, {"cancelled"}, self.cancelled_at(run))
        return overruled | (verdicts & {"completed"})

    def _overrule(self, run: Run, before: set[Verdict], after: set[Verdict], time: float) -> set[Verdict]:
        """Choose by whether a run has ended before or after its worker learned of a stop. Limit: races."""
        margin = TRANSIT if self.is_undisturbed(run) else RECOVERY
        if run.end > time + margin:
            return after
        acknowledged_at = min(run.end + margin, (self.claim_of(run) or run).end)
        return before | after if max(run.end, acknowledged_at) >= time else before

    def retries_after(self, run: Run) -> int | None:
        """Return the job's earlier attempts that still count at the end of a run. Progress makes that 0."""
        job, steps = (
            self.life_at(self.jobs[run.job_id], run.start),
            [step for step in self.steps[run.serial] if step.kind not in ("progress", "log", "emit")],
        )
        calls = [each for each in self.effects[run.serial] if each.kind != "plain"]
        if any(each.end + TRANSIT < run.end for each in calls) and not self.fault_kinds(run):
            return 0  # The failure of a step or an undo is progress too.
        if calls or (job.origin.call.program and self.has_outlasted_timeout(run)):
            is_stored = calls and run.outcome == "suspended" and self.is_acknowledged(run)
            return 0 if is_stored else None  # Limit: interrupted steps.
        if job.origin.call.program:  # Without a call, only a wait, a loop or a nested step can have stored anything.
            is_nested = any(step.has_called_inner for step in steps)
            if run.retries and not run.is_undoing and (is_nested or self._may_advance_loop(run)):
                return None
            steps = [] if run.is_undoing else [step for step in steps if step.kind != "step"]
        if run.outcome == "interrupted" and steps and steps[-1].end == inf:
            return None
        was_full = any(each.kind == "full" and overlaps(each, job.origin.start, run.end) for each in self.faults)
        if was_full and any(step.kind == "wait_for" and step.end == inf for step in steps):
            return None  # A full server refuses the child workflow, so that only a later run stores the wait.
        earlier = [each for each in job.runs if each.start < run.start]
        visits = [(each, step) for each in earlier for step in self.steps[each.serial]]
        # Such a run may or may not have stored the step that it was in. Limit: interrupted steps.
        doubtful = {
            step.name
            for each, step in visits
            if step.end == inf
            if self.has_outlasted_timeout(each) or each.outcome in ("interrupted", "killed") or self.fault_kinds(each)
        } - {step.name for _, step in visits if step.end < inf}
        seen = {(step.name, step.end < inf) for _, step in visits}
        known = [step for step in steps if step.name not in doubtful]
        # A loop only yields unfinished items, and a shutdown only suspends it after one.
        has_finished_item = any(step.items and len(step.value) + (run.outcome == "suspended") > 1 for step in steps)
        if (
            not run.retries
            or has_finished_item
            or any(step.kind == "checkpoint" or (step.name, step.end < inf) not in seen for step in known)
        ):
            return 0
        return run.retries if known == steps else None

    def _may_advance_loop(self, run: Run) -> bool:
        """Return whether a run or one next to it was in an item, whose start and end are not observed."""
        runs = self.jobs[run.job_id].runs
        nearby = runs[max(runs.index(run) - 1, 0) : runs.index(run) + 2]
        return any(step.name[-1] in LOOP_ITEMS for each in nearby for step in self.steps[each.serial])

    def signals(self, job: Job) -> list[Action]:
        """Return those that the job's waits can receive. A copy also has those that its source has not received."""
        own = [each for each in job.underwent(["jobs.signal"]) if each.event.options.get("name", SIGNAL) == SIGNAL]
        if job.source is None:
            return own
        # An original drops a repeat of a signal that it has, instead of passing it on.
        earlier = [each for older in job.lineage[:-1] for each in older.underwent(["jobs.signal"], 0, job.arrived_at)]
        values = {each.event.options.get("value", 1) for each in earlier}
        own = [each for each in own if each.verdict != "Duplicate" or each.event.options.get("value", 1) not in values]
        waits = [step for run in job.source.runs for step in self.steps[run.serial] if step.kind == "wait_for_signal"]
        left = [each for each in self.signals(job.source) if each.start <= job.arrived_at and each not in own]
        for value in {step.name: step.value for step in waits if step.value}.values():
            equal = [each for each in left if each.event.options.get("value", 1) == value]
            # Those with a key are one signal.
            left = [
                each for each in left if each not in equal or (each in equal[1:] and "repeats" in each.event.options)
            ]
        # The history may lack any of them. A wait may also have received one without returning. Limit: races.
        received = {name for name, record in job.source.stays[-1].last_steps.items() if " received " in record}
        returned = job.source.kept_results | {step.name for step in waits if step.end < inf}
        is_known = job.replaces and received <= returned
        return [each if is_known else replace_fields(each, verdict="unknown") for each in left] + own

    def steps_of(self, job: Job, name: str) -> list[Step]:
        return [step for run in job.runs for step in self.steps[run.serial] if step.name == name]

    def has_paused(self, run: Run) -> bool:
        """Return whether a run has paused its lane or queue. `repeated_pauses_are_bounded` knows whether it may."""
        return run.outcome == "rate_limited" and self.lone_wait(run) is None

    def lone_wait(self, run: Run) -> float | None:
        """Return for how long `RateLimited` has delayed the job itself, if it has."""
        claim = self.claim_of(run) if run.outcome in RATE_LIMITS else None
        after = claim and claim.ended_by in ("delay", "block_and_pause") and self.jobs[run.job_id].stay_after(claim)
        return round(after.due - after.start, 2) if after and after.state != "blocked" else None

    def _is_released_when_stuck(self, run: Run) -> bool:
        """Return whether a shutdown has discarded a run's outcome, and any delay that it asked for. Limit: threads."""
        claim = self.claim_of(run)
        return claim is not None and claim.ended_by == "release" and run.end > self.given_up_at(run)

    def due_after(self, run: Run) -> float | None:
        """Return when the next run is due, if that is known."""
        verdict, job = self.verdict(run), self.jobs[run.job_id]
        if verdict == "retry":
            return run.end + PAUSE if run.outcome == "retry" else self._end_of_retry_delay(run)
        if verdict == "undo":
            return run.end
        if verdict != "wait" or self.cancelled_at(run) < inf or self._is_released_when_stuck(run):
            return None
        if run.outcome == "interrupted" and (claim := self.claim_of(run)) and claim.ended_by == "suspend":
            return None  # Its timeout was raised in place of a suspension, which stands. Limit: races.
        if run.outcome != "suspended":  # `keys.py` knows when the pause of a key ends.
            return run.end + (self.lone_wait(run) or PAUSE * (run.outcome in ("snooze", "rate_limited")))
        if self.wait_of(run) == "backoff":
            return self._end_of_backoff(run)
        step = self.steps[run.serial][-1]
        if step.kind not in ("sleep", "wait_for_signal") or self.steps_of(job, step.name)[0] is not step:
            return None
        if step.kind == "sleep":
            return step.start + PAUSE
        signals = [action for action in self.signals(job) if action.end >= run.start - TRANSIT]
        # Any signal that arrives before the suspension makes the job look again, whatever its name.
        is_racing = job.underwent(["jobs.signal"], run.start - TRANSIT, run.end + TRANSIT)
        if is_racing or any(action.event.remote or "transaction" in action.event.options for action in signals):
            return None
        return min([step.start + SIGNAL_TIMEOUT, *(action.end for action in signals if action.verdict == "SignalSent")])

    def _end_of_retry_delay(self, run: Run) -> float | None:
        delays, retries = backoffs(run.declared), self.retries_after(run)
        possible = {
            delays[min(count, len(delays) - 1)] for count in ((0, run.retries) if retries is None else [retries])
        }
        return run.end + possible.pop() if len(possible) == 1 else None

    def wait_of(self, run: Run) -> str:
        """Return the kind of wait that has suspended a run, or "backoff" for the retry of a step or an undo."""
        kind = self.steps[run.serial][-1].kind
        return "backoff" if run.is_undoing or kind == "step" else kind

    def _end_of_backoff(self, run: Run) -> float | None:
        runs = [each for each in self.jobs[run.job_id].runs if each.start <= run.start]
        latest = {call.name: call for each in runs for call in self.effects[each.serial] if call.kind != "plain"}
        if run.is_undoing:
            calls = sorted(latest.values(), key=lambda call: call.start)[-1:]
        else:
            calls = [latest[step.name] for step in self.steps[run.serial] if step.end == inf and step.name in latest]
        # The failure of such a call may not have been stored. Limit: interrupted steps.
        origins = [run, *(self.runs[call.serial - 1] for call in calls)]
        if any(self.has_outlasted_timeout(each) or not self.is_acknowledged(each) for each in origins):
            return None
        if run.end >= self.shutdown_deadline(run):
            return None
        return min((max(call.end + call.backoff, run.end) for call in calls if call.end < inf), default=None)

    # Jobs

    def is_replaced(self, action: Action, job: Job) -> bool:
        """Return whether a dead job's unique key is taken during an action, or a newer debounced call has come."""
        key = unique_key(job.origin)
        for rival in self.jobs.values():
            if key and rival is not job and unique_key(rival.origin) == key:
                since = action.start - (uniqueness(rival.origin) or {}).get("period", 0)
                if is_debounced(job.origin) or is_debounced(rival.origin):
                    since = min(since, job.arrived_at)
                if any(stay.state != "dead" and overlaps(stay, since, action.end) for stay in rival.stays):
                    return True
        return False

    def needs_force(self, job: Job, time: float) -> bool:
        """Return whether a job has cleaned up since it last continued, and has no undos left."""
        deaths = [stay for stay in job.stays if stay.state == "dead" and stay.start <= time]
        since = max((stay.end for stay in deaths[:-1] if not stay.has_undos), default=0)
        if not deaths or deaths[-1].has_undos or deaths[-1].end < time:
            return False
        undos = [each for run in job.runs for each in self.effects[run.serial] if each.kind == "undo" and each.succeeds]
        errors = [listed.error for at, listed in job.sightings if deaths[-1].start <= at <= deaths[-1].end]
        if deaths[-1].is_cancelled and any(run.outcome == "step_failed" for run in job.runs if since < run.end <= time):
            errors += ["compensated"] * deaths[-1].is_compensated  # A cancellation has replaced that error.
        return any(since < each.end <= time for each in undos) or any(each.startswith("compensated") for each in errors)

    def inspections(self) -> Iterator[tuple[float, Job, Listed, Details]]:
        """Yield each time at which the details of a job were read."""
        for snapshot in self.snapshots:
            for job_id, details in snapshot.details.items():
                job, listed = self.jobs.get(job_id), snapshot.jobs[job_id]
                if job:
                    yield snapshot.start, self.life_at(job, snapshot.start), listed, details

    def absorbed_calls(self, job: Job, time: float) -> list[Enqueue]:
        """Return the calls that a job stood for at a time, or none if that is not known."""
        key = unique_key(job.origin)
        calls = [call for call in self.enqueues.values() if call.start <= time and unique_key(call) == key]
        if key and not all(self.is_certain(call) and call.end < time and call.route != "outbox" for call in calls):
            return []
        return [call for call in job.enqueues if call.start <= time]

    def possible_calls(self, job: Job) -> list[Enqueue]:
        """Return a job's calls, and those that it may have absorbed unnoticed. Limit: lost replies. Limit: outbox."""
        key = unique_key(job.origin)
        equivalent = [call for call in self.enqueues.values() if key and unique_key(call) == key]
        return job.enqueues + [call for call in equivalent if not self.is_certain(call) and call not in job.enqueues]

    def shares(self, setting: Setting) -> int:
        """Return among how many shards a limit is divided. Limit: shards."""
        return self.plan.shards if setting.queue == MAIN and not setting.lane else 1

    def deployed_by(self, start: float) -> float:
        """Return when the last worker had stopped that a deploy replaces."""
        return max(
            [
                start,
                *(
                    fault.end
                    for fault in self.faults
                    if fault.kind in ("shutdown", "missing_key") and fault.start <= start
                ),
            ]
        )

    def declared_limits(self, task: str, start: float = 0, end: float = inf) -> list[tuple[Options, float, float]]:
        """Return a task's limit in each release that had workers in a period, and from when to when it had them."""
        ends = [*(self.deployed_by(deploy.start) for deploy in self.deploys[1:]), inf]
        return [
            (deploy.tasks[task].get("limit", {}), deploy.start, until)
            for deploy, until in zip(self.deploys, ends, strict=True)
            if deploy.start <= end and start <= until
        ]

    def sole_limit(self, job: Job, start: float, end: float) -> Options:
        """Return the limit of a job's call, unless a worker declared another in a period. Limit: changed rules."""
        limit: Options = job.origin.declared.get("limit", {})
        return (
            limit if all(each == limit for each, _, _ in self.declared_limits(job.origin.call.task, start, end)) else {}
        )

    def may_be_misreported(self, job: Job) -> bool:
        """Return whether a resend may have reported a dropped duplicate as new. Limit: lost replies."""
        call = job.origin
        return (
            bool(self.stand_ins(job)) and call.route != "outbox" and self.is_disturbed(call.start, call.end, "producer")
        )

    def stand_ins(self, job: Job) -> list[Job]:
        """Return the jobs that a call may have duplicated, if it was reported as new and then dropped."""
        key = None if job.stays else unique_key(job.origin)
        return [other for other in self.jobs.values() if key and other.stays and unique_key(other.origin) == key]

    def gate(self, number: int, lane: str | None) -> tuple[object, ...] | None:
        """Return a value that the calls under one `Limit` share."""
        enqueue = self.enqueues[number]
        limit = enqueue.declared.get("limit")
        return limit_key(limit, enqueue.call, lane) if limit else None

    def gate_of(self, job: Job) -> tuple[object, ...] | None:
        return self.gate(job.origin.call.number, option(job.origin, "lane"))

    def changed_at(self, task: str, name: str) -> float:
        """Return when a deploy first changed an option of a task, or of one that shares its limit.

        Limit: changed rules.
        """
        is_shared = "name" in self.plan.tasks[task].get("limit", {})
        for event in self.plan.events:
            is_relevant = event.do == "deploy" and (event.task == task or is_shared)
            if is_relevant and event.task and event.options.get(name) != self.plan.tasks[event.task].get(name):
                return event.at
        return inf

    def has_changed_rule(self, task: str, by: float) -> bool:
        return min(self.changed_at(task, "limit"), self.changed_at(task, "unique")) <= by

    def was_refused(self, job: Job) -> bool:
        """Return whether a worker refused a job that was sent by name, which the producer could not check.

        Limit: calls by name.
        """
        return job.origin.route in BY_NAME and any(seen.error.startswith("refused") for _, seen in job.sightings)

    def may_expire(self, job: Job, by: float) -> bool:
        return any(
            enqueue.start + option(enqueue, "expires_in", inf) <= by + TICK and enqueue.route not in WORKFLOWS
            for enqueue in job.enqueues
        )

    def successors(self, job: Job) -> list[Enqueue]:
        """Return the calls that may supersede a job, because it is debounced, is being cancelled or has expired."""
        key = unique_key(job.origin)
        if key is None:
            return []
        last = job.runs[-1] if job.runs else None
        is_sleeping = (
            last
            and last.outcome == "suspended"
            and self.stored_verdicts(last) >= {"wait"}
            and not job.lost_claims(last.end, inf)
        )
        is_claimed = any(stay.state == "active" for stay in job.stays)  # Limit: claimed jobs.
        is_new = not (is_claimed or job.origin.route == "schedule" or self.may_expire(job, inf))
        if (is_sleeping or is_new) and not job.underwent((*CANCELS, *REVIVALS)):
            return []
        return [
            other
            for other in self.enqueues.values()
            if unique_key(other) == key
            and other.job_id != job.id
            and (other.end >= job.origin.start or not self.is_certain(other))
            and (
                is_debounced(job.origin)
                or is_debounced(other)
                or job.underwent(CANCELS)
                or (self.may_expire(job, other.end) and not job.outlives_expiry(other.start))
            )
        ]


def _changes(event: Event) -> Options:
    client, _, method = event.do.partition(".")
    if client not in ("jobs", "lanes") or event.do in (PAUSE_KEY, RESUME_KEY):
        return {}
    if method.startswith(("pause", "resume")):
        return {"paused": method.startswith("pause")}
    return event.options if method.endswith("limits") else {}
