"""The promises about running jobs again, from the start or from a step. All other checks apply to the copies too."""

import re
from collections.abc import Iterator
from itertools import combinations, takewhile
from math import inf

from tests.simulator.checks.facts import (
    MOVES,
    REVIVALS,
    WORKFLOWS,
    Facts,
    Job,
    is_debounced,
    option,
    overlaps,
)
from tests.simulator.history import Action, Effect, Run, Step
from tests.simulator.plan import LOOP_ITEMS, MAIN, RERUN, RERUN_HEADER, UNRECORDED_STEPS, Options, name_steps

_FINISHED = re.compile(r"\d+ (result|slept|received) |\d+ failed \d+ 0\b|\d+ cursor \S+ \S+ $")
"""The record of a step or a loop that a replay gets past."""


def reruns_copy_completed_jobs(facts: Facts) -> Iterator[str]:
    """A rerun copies each completed job that it selects and may copy, into its queue and lane, and no other job."""
    for copy in (copy for copy in _copies(facts) if not copy.replaces):
        original = facts.jobs.get(_original_id(facts, copy))
        family = [original, *_copies(facts, original.id)] if original else []
        runs = [run for job in family for run in job.runs if run.outcome == "success" and run.end <= copy.origin.end]
        place = option(copy.origin, "queue"), option(copy.origin, "lane")
        numbers = {facts.enqueues[run.number].copy_of or run.number for run in runs}
        if not original or original.origin.route in WORKFLOWS or copy.origin.copy_of not in numbers:
            yield f"{copy} is not a copy of a completed job outside a workflow"
        elif not any(_selects(facts, action, run) for action in _reruns(facts, copy) for run in runs):
            yield f"{copy} is a copy of {original}, which no rerun selected"
        elif place not in {(run.queue, run.lane) for run in runs} and not copy.underwent(MOVES, 0, copy.origin.end):
            yield f"{copy} is in {place}, unlike {original}"
        for step in (steps[0] for name in ("step0", "step1") if (steps := facts.steps_of(copy, name))):
            if step.end < inf and not step.is_executed:
                yield f"{copy} did not execute {step.name}"
    yield from _find_omissions(facts)


def _find_omissions(facts: Facts) -> Iterator[str]:
    for action in facts.actions:
        if action.event.do == RERUN and action.verdict == "BulkProgress" and "from_step" not in action.event.options:
            yield from (_left_out(action, job) for job in facts.jobs.values() if _lacks_copy(facts, action, job))


def _left_out(action: Action, job: Job) -> str:
    return f"the rerun at {action.start:.3f} left out {job}"


def _lacks_copy(facts: Facts, action: Action, job: Job) -> bool:
    copies = [copy for copy in _copies(facts, job.id) if copy.origin.start <= action.end]
    return _must_be_copied(facts, action, job) and not any(_stands(action, copy) for copy in copies)


def _must_be_copied(facts: Facts, action: Action, job: Job) -> bool:
    plan, run = facts.plan, job.runs[-1] if job.runs else None
    if run is None or facts.stored_verdicts(run) != {"completed"} or job.ends[-1] >= action.start:
        return False
    completions = sum(stay.ended_by.startswith("complete") and stay.end <= action.end for stay in facts.stays)
    is_kept = plan.history and completions <= (plan.max_history or inf) / plan.shards and "history" not in run.declared
    is_kept = is_kept and not facts.was_erased(job, action.end)
    is_plain = job.origin.route not in (*WORKFLOWS, RERUN) and not _needs_task(facts, run)
    is_plain = is_plain and not facts.has_changed_rule(job.origin.call.task, action.end)
    return is_kept and is_plain and _selects(facts, action, run) and not facts.may_have_dropped_records(action.end)


def _stands(action: Action, copy: Job) -> bool:
    """Return whether a copy may be the work of an action, or its reason to make no other."""
    if copy.origin.end >= action.start or any(stay.end >= action.start for stay in copy.stays):
        return True
    return any(run.outcome == "success" for run in copy.runs) and "force" not in action.event.options


def reruns_copy_a_job_once(facts: Facts) -> Iterator[str]:
    """A job gets another copy only after the last one was deleted or replaced, or has completed and force is used."""
    for first, second in combinations(sorted(_copies(facts), key=lambda job: job.origin.call.number), 2):
        if _original_id(facts, first) == _original_id(facts, second) and not (
            _makes_way(facts, first, second) or _makes_way(facts, second, first)
        ):
            yield f"{second} was created at {second.origin.end:.3f}, although {first} is a copy of the same job"


def _makes_way(facts: Facts, old: Job, new: Job) -> bool:
    time = new.origin.end
    if facts.replacements(old.id, time):  # Its replacement is a copy too, and is judged in its place.
        return True
    if any(seen_at > time for seen_at, _ in old.sightings) and not facts.may_be_resent(old):
        return False
    is_forced = any("force" in action.event.options for action in _reruns(facts, new))
    is_forced |= new.replaces not in (None, old.replaces)  # The first copy of a dead job needs no force.
    has_completed = any(run.outcome == "success" and run.end <= time for run in old.runs)
    return old.was_deleted(time) or (is_forced and has_completed)


def reruns_bypass_no_limit(facts: Facts) -> Iterator[str]:
    """A copy does not run if its task's order, uniqueness or limit could not hold, unless an operator retries it."""
    for copy in _copies(facts):
        for run in copy.runs[:1]:
            # The row of a dead job has its limit and its unique key, which the history lacks.
            is_bypassed = all(_orders(facts, copy)) if copy.replaces else _needs_task(facts, run)
            if is_bypassed and not copy.underwent(REVIVALS, 0, run.start):
                yield f"{copy} started at {run.start:.3f}, although its task has {run.declared}"


def _orders(facts: Facts, job: Job) -> list[bool]:
    """Return for each release whether a job's task is ordered. Limit: changed rules."""
    return ["ordered" in limit for limit, _, _ in facts.declared_limits(job.origin.call.task)]


def _needs_task(facts: Facts, run: Run) -> bool:
    limit: Options = run.declared.get("limit", {})
    is_elsewhere = run.queue != run.declared.get("queue", MAIN) or (run.queue == MAIN and facts.plan.shards > 1)
    return "unique" in run.declared or "ordered" in limit or bool(limit and is_elsewhere)


def _copies(facts: Facts, original_id: str | None = None) -> list[Job]:
    copies = [job for job in facts.jobs.values() if job.origin.route == RERUN]
    return [job for job in copies if original_id in (None, _original_id(facts, job))]


def _original_id(facts: Facts, copy: Job) -> str:
    return facts.history.original(option(copy.origin, "headers")[RERUN_HEADER])


def _reruns(facts: Facts, copy: Job) -> list[Action]:
    """Return the actions that may have created a copy."""
    return [a for a in facts.actions if a.event.do == RERUN and overlaps(a, copy.origin.start, copy.origin.end)]


def _selects(facts: Facts, action: Action, run: Run) -> bool:
    """Return whether an action selects the job of a run once that has completed."""
    if action.target or action.event.state != "completed":
        return _has_id(action, facts.jobs[run.job_id])
    return action.event.queue == run.queue and action.event.task in (None, facts.enqueues[run.number].call.task)


def _has_id(action: Action, job: Job) -> bool:
    """Return whether a rerun has a job's current id. It uses the id from the enqueue, which a move replaces."""
    return action.target == job.id and all(stay.stored_id == job.id for stay in job.stays if stay.start < action.start)


# Reruns from a step


def copies_keep_the_earlier_steps(facts: Facts) -> Iterator[str]:
    """A copy does not execute the steps that came before the chosen one, and gets the results of its source."""
    for copy, source in _pairs(facts):
        results = {step.name: step.value for step in _visits(facts, source) if step.end < inf}
        # A retry calls a failed step again if that has ended the copy.
        died_at = min(copy.ends, default=inf)
        failures = [step for name in copy.kept for step in facts.steps_of(copy, name) if step.start < died_at]
        for step in (*copy.replays, *failures):
            result = [] if step.kind == "iterate" else results.get(step.name, step.value)
            if step.is_executed or (step.end < inf and step.value != result):
                yield f"{copy} has kept {step.name}, and executed it or got {step.value} instead of {result}"
        if all(missing := [earlier - _kept(copy) for earlier, _ in _cuts(facts, copy, source)]):
            yield f"{copy} has not kept {missing}"


def copies_repeat_the_later_steps(facts: Facts) -> Iterator[str]:
    """A copy executes the chosen step and those after it, under idempotency keys that no other job has used."""
    for copy, source in _pairs(facts):
        serials = {run.serial for run in copy.runs}
        used = {step.key for step in facts.history.all(Step) if step.key and step.serial not in serials}
        for step in (step for serial in sorted(serials) for step in facts.steps[serial]):
            if step.key in used:
                yield f"{step.name} of {copy} has the idempotency key of another job"
            if step.kind in ("step", "wait_for") and step.value not in (None, "failed", *serials):
                yield f"{step.name} of {copy} has the result of another job"
        if all(stale := [later & _kept(copy) for _, later in _cuts(facts, copy, source)]):
            yield f"{copy} has kept {stale}"


def _cuts(facts: Facts, copy: Job, source: Job) -> Iterator[tuple[set[str], set[str]]]:
    """Yield the steps that a copy has to keep and those that it has to repeat, for each action that may have made it.

    A loop counts as one step. A step that has overlapped with the chosen one may be on either side.
    """
    starts: dict[str, float] = {}
    ends: dict[str, float] = {}
    for step in _visits(facts, source):
        starts.setdefault(step.name, step.start)
        ends[step.name] = min(step.end, ends.get(step.name, inf))
    spans: dict[str, tuple[float, float]] = {}
    for name, first in starts.items():
        start, end = spans.get(outer := _outermost(copy, name), (inf, 0))
        spans[outer] = min(start, first), max(end, ends[name])
    for action in (action for action in _reruns(facts, copy) if "from_step" in action.event.options):
        chosen = _outermost(copy, action.event.options["from_step"])
        start, end = spans.get(chosen, (0, 0))
        earlier = {name for name, span in spans.items() if span[1] <= start and name != chosen}
        yield earlier, {name for name, span in spans.items() if span[0] >= end or name == chosen} - earlier


def _kept(copy: Job) -> set[str]:
    return {_outermost(copy, name) for name in copy.kept}


def originals_stay_as_they_are(facts: Facts) -> Iterator[str]:
    """Once a dead job has a copy, its stored steps do not change, and it never runs again."""
    for copy, source in _pairs(facts):
        for stay in (stay for stay in source.stays if stay.end > copy.arrived_at):
            if stay.state != "dead" and copy.replaces:
                yield f"{source} is {stay.state} at {stay.start:.3f}, although it has the copy {copy}"
            elif stay.state == "dead" and stay.steps != stay.last_steps:
                yield f"the steps of {source} have changed from {stay.steps} to {stay.last_steps}"


def copies_share_no_undo(facts: Facts) -> Iterator[str]:
    """A copy only undoes what it has executed itself. A job whose undos have run or are outstanding gets no copy."""
    for copy, source in _pairs(facts):
        for undo in _undos(facts, copy):
            if undo.argument not in {run.serial for run in copy.runs}:
                yield f"{copy} has undone {undo.name}, which another job has executed"
        if _has_undos(facts, source, copy.arrived_at):
            yield f"{source} has got the copy {copy}, despite its undos"


def _undos(facts: Facts, job: Job) -> list[Effect]:
    return [effect for run in job.runs for effect in facts.effects[run.serial] if effect.kind == "undo"]


def _has_undos(facts: Facts, job: Job, time: float) -> bool:
    stay = job.stay_at(time)
    return any(undo.start <= time for undo in _undos(facts, job)) or bool(stay and stay.has_undos)


def eligible_jobs_are_rerun_from_a_step(facts: Facts) -> Iterator[str]:
    """A rerun from a step copies each job that it selects, unless a documented reason applies, and no other."""
    actions = [each for each in facts.actions if "from_step" in each.event.options]
    for action in (each for each in actions if each.verdict == "BulkProgress"):
        for job in facts.jobs.values():
            is_free = _lacks_copy(facts, action, job) or _lacks_replacement(facts, action, job)
            if is_free and _can_split(facts, action, job):
                yield _left_out(action, job)
    for copy, source in _pairs(facts):
        if copy.replaces and not any(_selects_dead(action, source) for action in _reruns(facts, copy)):
            yield f"{copy} is a copy of {source}, which no rerun selected"


def _selects_dead(action: Action, job: Job) -> bool:
    if action.target:
        return _has_id(action, job)
    return action.event.state in (None, "dead") and action.event.queue == job.stays[-1].queue


def _lacks_replacement(facts: Facts, action: Action, job: Job) -> bool:
    """Return whether a job was dead throughout an action that selects it, and nothing but its steps is in the way."""
    stay = job.stay_at(action.start)
    if not (stay and stay.state == "dead" and stay.start < action.start and action.end < stay.end):  # Limit: races.
        return False
    signals = job.underwent(["jobs.signal"], action.start, action.end)
    if any(each.verdict in ("SignalSent", "unknown") for each in signals):  # Limit: races.
        return False
    if any(_orders(facts, job)) or is_debounced(job.origin) or job.origin.route in WORKFLOWS:
        return False
    copies = facts.replacements(job.id, action.end)
    family = _copies(facts, _original_id(facts, copies[0])) if copies else []
    newer = [copy for copy in family if job.arrived_at < copy.arrived_at <= action.end]
    is_free = "force" in action.event.options and all(copy.stays[-1].end < action.start for copy in newer)
    return _selects_dead(action, job) and (is_free or not copies) and not facts.is_replaced(action, job)


def _can_split(facts: Facts, action: Action, job: Job) -> bool:
    """Return whether none of the reasons applies for which a job's steps rule out a rerun."""
    call, chosen, last = job.origin.call, action.event.options["from_step"], job.stay_at(action.start) or job.stays[-1]
    records = dict(sorted(last.last_steps.items(), key=lambda item: int(item[1].split()[0])))
    if facts.needs_force(job, action.start) or _has_undos(facts, job, action.start):
        return False
    if chosen not in records or _outermost(job, chosen) != chosen:
        return False
    if last.state != "dead" and job.runs[-1].declared.get("result_ttl", 1) is None:
        return False
    calls = [each for older in job.lineage for run in older.runs for each in facts.effects[run.serial]]
    is_concurrent = any(each.branch for each in calls if _outermost(job, each.name) == chosen)
    was_cut_off = last.state == "dead" and any(stay.ended_by in ("reap", "release") for stay in job.stays)
    run = job.last_run(action.start)
    was_cut_off |= last.state == "dead" and run is not None and run.outcome in ("killed", "interrupted")
    if "allow_ambiguous" not in action.event.options and (is_concurrent or was_cut_off or "checkpoint" in call.steps):
        return False
    earlier = {_outermost(job, name) for name in takewhile(chosen.__ne__, records) if not name.endswith("\tundo")}
    earlier.discard(chosen)
    if any(record.split()[1] == "workflow" for name, record in records.items() if _outermost(job, name) in earlier):
        return False
    return all(_FINISHED.match(records.get(name, "")) for name in earlier)


def _pairs(facts: Facts) -> list[tuple[Job, Job]]:
    """Return each copy from a step with its source."""
    return [(job, facts.life_at(job.source, job.arrived_at)) for job in facts.jobs.values() if job.source]


def _visits(facts: Facts, job: Job) -> list[Step]:
    """Return a job's visits to steps. Those to the steps that it has kept are from the job that has executed them."""
    own = [step for run in job.runs for step in facts.steps[run.serial] if step.kind not in UNRECORDED_STEPS]
    kept, earlier = _kept(job), _visits(facts, job.source) if job.source else []
    return [step for step in earlier if _outermost(job, step.name) in kept] + own


def _outermost(job: Job, name: str) -> str:
    """Return the step or loop around a step or a record, or else its own name."""
    statement = re.split("[-\t]", name)[0].rstrip(LOOP_ITEMS)
    return name_steps(job.origin.call).get(statement, statement)
