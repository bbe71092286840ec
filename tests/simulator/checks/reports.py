"""The promises about what callers, hooks and operators see, and what stays on the server."""

import re
from collections import Counter
from collections.abc import Iterator
from itertools import filterfalse
from math import inf

from tests.simulator.checks.facts import (
    CANCELS,
    DELETIONS,
    IDLE_PUMP,
    MOVES,
    RECOVERY,
    REMOVALS,
    RESCHEDULES,
    REVIVALS,
    TICK,
    TRANSIT,
    UNRECORDED_STEPS,
    WORKFLOWS,
    Facts,
    Job,
    option,
    selects,
    unique_key,
)
from tests.simulator.history import Action, ChildRun, Hook, Leftovers, Listed, Wait
from tests.simulator.plan import CANCEL_TIMEOUT, TAG

_RULE_LIFETIME = 50
"""How soon a rule that a deploy has removed can be deleted. Its jobs stay blocked until their gate is checked."""
_SETTINGS = re.compile(
    r"\{emq\}:(version|data_version|audit|queues|nodes|node_owners|workers|declarations|releases|declarers)"
    r"|\{emq\}:(markers|continuity):.*"
    r"|emq:\{.*\}:(meta|metrics:.*|gate_rules|lua_only|g?backlog|glimit|gweight|gdefaults|grate|rota|wake|moved_to"
    r"|retention|workflows:(sent|received))"
)
_SWEPT_LATER = re.compile(
    r"emq:\{.*\}:(de:.*|job:.*:result|unique|tags.*|workflow.*|gates|gate:holders:.*|throttled|notices:.*"
    r"|expiries|(gate:)?bucket.*|gpauses|relayed:.*|moved_in:.*|handover:.*|results.*"
    r"|job:.*:output|outputs.*)"
)
_SUBSCRIPTIONS = re.compile(r"emq:\{.*\}:(subscribed:.*|expiries)")
"""With hooks, the worker that cleans up renews these."""
_UNSERVED_MARKERS = re.compile(r"emq:\{default\}:(relayed:.*|expiries)")
"""A change to a workflow whose queue is unknown has its marker here. With no worker, only the next one deletes it.

Limit: unserved queues.
"""


def waiters_get_an_answer(facts: Facts) -> Iterator[str]:
    """A caller of `result()` learns how the job ended, and does so at once."""
    for wait in facts.history.all(Wait):
        if wait.job_id is None:
            continue
        job = facts.jobs[wait.job_id]
        if wait.answer is None:
            if job.id not in facts.snapshots[-1].jobs or facts.snapshots[-1].jobs[job.id].state == "dead":
                yield f"the caller of {job} never got an answer"
        elif not _is_true(facts, job, wait):
            yield f"the caller of {job} got the answer {wait.answer} {wait.value} at {wait.end:.3f}"
        elif facts.is_certain(job.origin):
            ended = max(facts.ended_by(job, or_dead=True), wait.start)
            is_disturbed = facts.is_disturbed(wait.start, wait.end, "producer") or facts.is_disturbed(ended, wait.end)
            if wait.end > ended + 2 * TRANSIT and not is_disturbed:
                yield f"the caller of {job} learned at {wait.end:.3f} that it had ended by {ended:.3f}"


def _is_true(facts: Facts, job: Job, wait: Wait) -> bool:
    if facts.may_be_resent(job) or (unique_key(job.origin) and not facts.is_certain(job.origin)):
        return wait.answer != "error"
    run = job.last_run(wait.end)
    if wait.answer == "result":  # The result of an attempt that has lost its lease is rejected.
        last = max(job.runs, key=lambda run: run.token, default=None)
        if last is None or last.outcome != "success" or last.end > wait.end:
            return False
        return bool(
            wait.value == last.serial
            or None in (last.declared.get("result_ttl", 1), option(facts.enqueues[wait.number], "result_ttl", 1))
        )
    if wait.answer == "failed":
        is_listed = any(listed.state == "dead" for _, listed in job.sightings)
        return bool(is_listed or any(action.event.remote for action in job.actions))
    has_succeeded = any(each.outcome == "success" and each.end <= wait.end for each in job.runs)
    if wait.answer == "gone" and has_succeeded and facts.may_have_dropped_records(wait.end):
        return True
    is_completed = run is not None and facts.verdict(run) == "completed" and not job.underwent(REMOVALS)
    return (
        wait.answer == "gone"
        and not is_completed
        and bool(job.underwent((*DELETIONS, "bulk.move")) or facts.successors(job))
    )


def hooks_report_each_end(facts: Facts) -> Iterator[str]:
    """Unless a worker has a fault at that time, every job ends in `on_success`, `on_failure` or `on_discard`."""
    if not facts.plan.hooks or not facts.history.all(Leftovers):
        return
    hooks = Counter((hook.job_id, hook.name) for hook in facts.history.all(Hook))
    for job in facts.jobs.values():
        verdicts = Counter(map(facts.verdict, job.runs))
        ended = job.runs[-1].end + 2 * TRANSIT if verdicts["completed"] else inf
        if facts.worker_faults(job.origin.start - RECOVERY, ended) or facts.may_be_resent(job):
            continue
        if unique_key(job.origin) and not (facts.is_certain(job.origin) or job.runs or job.sightings):
            continue  # The call may have been a duplicate.
        for name, count in (("success", verdicts["completed"]), ("failure", verdicts["dead"])):
            if not count <= hooks[job.id, name] <= count + verdicts[None] and not facts.was_refused(job):
                yield f"on_{name} ran {hooks[job.id, name]} times for {job}"
        ends = sum(hooks[job.id, name] for name in ("success", "failure", "discard"))
        if not ends or ends > 1 + len(job.underwent(REVIVALS) + facts.restarts(job)):
            yield f"hooks reported {ends} ends of {job}"


def counts_equal_listings(facts: Facts) -> Iterator[str]:
    """At every instant, the counts of a queue, its limits and its lanes, and the tag index, agree with its listing."""
    for snapshot in facts.snapshots:
        for queue, counts in snapshot.counts.items():
            jobs = [job for job in snapshot.jobs.values() if job.queue == queue]
            listed = Counter(job.state for job in jobs)
            listed.update(job.listed_as for job in jobs if job.listed_as != job.state)
            listed["scheduled"] = listed["delayed"] + listed["retrying"]
            listed["blocked_by_limits"] = listed["blocked"]
            if any(facts.changed_at(task, "limit") + _RULE_LIFETIME < snapshot.start for task in facts.plan.tasks):
                listed["blocked_by_limits"] = min(listed["blocked"], counts["blocked_by_limits"])
            listed["active_in_lanes"] = sum(job.state == "active" and job.lane is not None for job in jobs)
            # Such a job can be in two queues. Limit: moves.
            moving = sum(other["moving"] for other in snapshot.counts.values())
            for name, count in counts.items():
                if name not in ("completed", "dead_lettered") and abs(count - listed[name]) > moving:
                    yield f"{queue} counts {count} {name} at {snapshot.start:.3f}, but lists {listed[name]}"
        for job_id, details in snapshot.details.items():
            state, stored = snapshot.jobs[job_id].state, details.state
            if stored != state and not (stored == "scheduled" and state in ("delayed", "retrying", "blocked")):
                yield f"job #{snapshot.jobs[job_id].number} is {stored} at {snapshot.start:.3f}, but listed as {state}"
        if set(snapshot.tagged or ()) != {job_id for job_id, job in snapshot.jobs.items() if TAG in job.tags}:
            yield f"a search by tag differs from the listing at {snapshot.start:.3f}"


def totals_match_the_outcomes(facts: Facts) -> Iterator[str]:
    """The lifetime counters count each completion and each dead-lettering once."""
    if not facts.history.all(Leftovers):
        return
    last, verdicts = facts.snapshots[-1], Counter(map(facts.verdict, facts.runs))
    completed, dead = (sum(counts[name] for counts in last.counts.values()) for name in ("completed", "dead_lettered"))
    successes = sum(run.outcome == "success" for run in facts.runs)
    successes += sum(child.end < inf for child in facts.history.all(ChildRun))
    if not verdicts["completed"] <= completed <= successes:
        yield f"{completed} completions are counted, and {verdicts['completed']} were observed"
    listings = [*(action.before for action in facts.actions), *(snapshot.jobs for snapshot in facts.snapshots)]
    seen = len({job_id for listing in listings for job_id, listed in listing.items() if listed.state == "dead"})
    # A job may die again after each retry, and no listing shows one that dies just before a remote action deletes it.
    unseen = sum(
        facts.may_be_resent(job)
        + len(job.underwent(REVIVALS) + facts.restarts(job))
        + any(action.event.remote for action in job.underwent(DELETIONS))
        for job in facts.jobs.values()
    )
    changes = [each for each in facts.actions if each.event.do in REVIVALS or each.event.remote]
    unseen += len(changes) * sum(call.steps.count("wait_for") for call in facts.plan.calls.values())
    if not max(seen, verdicts["dead"]) <= dead <= seen + unseen:
        yield f"{dead} dead jobs are counted, and {seen} were observed"


def waiting_jobs_are_listed_truthfully(facts: Facts) -> Iterator[str]:
    """A job that waits after a run is listed as retrying if that failed, or else by its wait, with its due time."""
    for job in facts.jobs.values():
        for time, listed in job.sightings:
            run = job.last_run(time)
            changes = (*RESCHEDULES, *MOVES, *CANCELS)
            if run is None or run.outcome == "rate_limited" or job.underwent(changes, run.start, time):
                continue
            due = facts.due_after(run)
            if due is None or not run.end + TRANSIT < time < due - TICK or facts.is_disturbed(run.start, time):
                continue
            state = "retrying" if facts.verdict(run) == "retry" else "delayed"
            if run.outcome == "suspended":
                state = "sleeping" if facts.steps[run.serial][-1].kind == "sleep" else "awaiting_signal"
            if listed.listed_as != state or (abs((listed.due or inf) - due) > TRANSIT and not facts.signals(job)):
                yield f"{job} is {listed.listed_as} until {listed.due} at {time:.3f}, not {state} until {due:.3f}"


def operator_actions_take_effect(facts: Facts) -> Iterator[str]:
    """An action changes the jobs that it selects, and a job that it has cancelled or deleted does not run again."""
    for job in facts.jobs.values():
        yield from _check_cancellations(facts, job)
    for action in facts.actions:  # The listings around a remote action also show what the workers did meanwhile.
        if action.event.remote or action.verdict in ("refused", "Locked") or action.event.do.startswith("workflows."):
            continue
        for job_id, before in action.before.items():
            if job_id not in facts.jobs or not selects(action, job_id, before) or before.state == "moving":
                continue
            job, after = facts.jobs[job_id], action.after.get(job_id)
            if not _has_effect(facts, action, job, before, after):
                yield f"{action.event.do} at {action.start:.3f} left the {before.state} {job} {after and after.state}"
            # Unlike a cancellation, a removal does not reach a worker that has the job. Limit: claimed jobs.
            if (
                action.event.do in (CANCELS if before.state == "active" else DELETIONS)
                and not job.underwent(REVIVALS, action.start)
                and not facts.may_be_resent(job)
            ):
                for run in job.runs:
                    if run.start > action.end + TRANSIT * (before.state == "active") and facts.is_undisturbed(run):
                        yield f"{job} started at {run.start:.3f}, after {action.event.do} at {action.end:.3f}"


def _check_cancellations(facts: Facts, job: Job) -> Iterator[str]:
    """Check what follows the cancellation of a running job, of a workflow, or from a remote client."""
    if job.underwent(REVIVALS) or facts.restarts(job) or facts.may_be_resent(job) or job.origin.route == "always":
        return
    for cancel in job.underwent(["jobs.cancel", "workflows.cancel"]):
        spread = {"Cancelled": TRANSIT, "CancelRequested": TRANSIT, "True": IDLE_PUMP}.get(cancel.verdict, inf)
        for run in filter(facts.is_undisturbed, job.runs):
            if run.start > cancel.end + spread:
                yield f"{job} started at {run.start:.3f}, after {cancel.event.do} at {cancel.end:.3f}"
    cancels = job.underwent(DELETIONS)
    if len(cancels) != 1 or cancels[0].verdict != "CancelRequested" or not job.runs:
        return
    cancel, run = cancels[0], job.runs[-1]
    if not (run.start < cancel.start and cancel.end + TRANSIT < run.end) or facts.fault_kinds(run):
        return
    is_dead = any(listed.state == "dead" for _, listed in job.sightings)
    is_in_time = run.outcome == "success" and run.end < cancel.start + CANCEL_TIMEOUT
    is_late = run.outcome != "success" or run.end > cancel.end + CANCEL_TIMEOUT + TRANSIT
    if (is_in_time if is_dead else is_late) and not facts.steps[run.serial] and not facts.successors(job):
        yield f"{job} is {'' if is_dead else 'not '}dead, although its cancelled run ended with {run.outcome}"


def _has_effect(facts: Facts, action: Action, job: Job, before: Listed, after: Listed | None) -> bool:
    name = action.event.do
    steps = [step for run in job.runs for step in facts.steps[run.serial] if step.kind not in UNRECORDED_STEPS]
    if name in CANCELS and any(step.start <= action.end for step in steps):  # A worker dead-letters it with its steps.
        return after is not None or not any(step.end < action.start for step in steps)
    if name in DELETIONS:
        is_needed = job.origin.declared.get("limit", {}).get("ordered") or job.origin.route in WORKFLOWS
        may_stay = before.state == "active" or (name == "jobs.free_memory" and is_needed)
        return may_stay or (after is not None) == (before.state == "dead" and name in CANCELS)
    if after is None:
        return unique_key(job.origin) is not None  # It may have been superseded.
    if name in REVIVALS and before.state == "dead":
        key = unique_key(job.origin)
        has_rival = key and any(unique_key(call) == key and call.job_id != job.id for call in facts.enqueues.values())
        return (
            (after.state != "dead" and not after.error)
            or bool(has_rival)
            or (name == "bulk.retry" and before.error.startswith(("cancelled", "expired")))
        )
    if name == "bulk.move" and before.state in ("delayed", "retrying", "dead") and "limit" not in job.origin.declared:
        is_limited = any(setting.task for setting in facts.settings)
        return is_limited or (after.state, after.due, after.error) == (before.state, before.due, before.error)
    if name in ("jobs.promote_now", "bulk.run_now", "bulk.retry") and before.state in ("delayed", "retrying"):
        return after.state in ("pending", "active") or unique_key(job.origin) is not None
    return (after.state == "dead") == (before.state == "dead")


def nothing_outlives_its_retention(facts: Facts) -> Iterator[str]:
    """A job that is gone leaves only what expires or is swept, and after all retention periods only settings remain."""
    remaining = facts.snapshots[-1].jobs
    for leftovers in facts.history.all(Leftovers):
        for key in filterfalse(_UNSERVED_MARKERS.fullmatch, leftovers.keys):
            is_of_dead_job = any(job_id in key for job_id in remaining) or (
                remaining and re.search(":(dead|gate:line)", key)
            )
            is_retained = not leftovers.is_after_retention and (
                is_of_dead_job or _SWEPT_LATER.fullmatch(key) or (facts.faults and ":gate:line" in key)
            )
            is_retained = is_retained or bool(facts.plan.hooks and _SUBSCRIPTIONS.fullmatch(key))
            is_obliterated = leftovers.is_after_retention and facts.plan.obliterates and key.startswith("emq:")
            if is_obliterated or not (is_retained or _SETTINGS.fullmatch(key)):
                yield f"{key} is left at {leftovers.start:.0f}"
