"""The promises about what callers, hooks and operators see, and what stays on the server."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import filterfalse
from math import inf
from operator import add

from tests.simulator.checks.facts import (
    CANCELS,
    DELETIONS,
    IDLE_ADVANCE,
    REMOVALS,
    RESCHEDULES,
    REVIVALS,
    SNOOZES,
    TICK,
    TRANSIT,
    WORKFLOWS,
    Facts,
    Job,
    Verdict,
    may_act_at,
    overlaps,
    selects,
    unique_key,
)
from tests.simulator.history import (
    Action,
    Deletion,
    Effect,
    Hook,
    KeptFailures,
    KeptResults,
    Leftovers,
    Listed,
    Stay,
    Usage,
    Wait,
)
from tests.simulator.plan import RERUN, SIGNAL_TIMEOUT, TAG, UNRECORDED_STEPS, Statement

_HOOKS: dict[str, Verdict] = {"success": "completed", "failure": "dead"}
_CANCELLING = ("cancel", "pump", "deliver")
_CAUSES = {
    "begin_move": ("bulk.move",),
    "greassign": ("lanes.reassign",),
    "reprocess": REVIVALS,
    "reschedule": ("jobs.reschedule",),
    "promote_now": RESCHEDULES,
}
"""The actions that use each transition. `accepted_jobs_end` accounts for deletions."""
_NOTICE = 1.0
"""How long a worker takes to report an end that another process has caused."""
_RULE_LIFETIME = 50
"""How soon a rule that a deploy has removed can be deleted. Its jobs stay blocked until their gate is checked."""
_SETTINGS = re.compile(
    r"\{emq\}:(version|data_version|audit|queues|nodes|node_owners|workers|declarations|releases|declarers)"
    r"|\{emq\}:(markers|continuity):.*"
    r"|emq:\{.*\}:(meta|metrics:.*|gate_rules|lua_only|g?backlog|glimit|gweight|gdefaults|grate|wake"
    r"|retention|workflows:(sent|received))"
)
_SWEPT_LATER = re.compile(
    r"emq:\{.*\}:(de:.*|job:.*:result|unique|tags.*|workflow.*|gates|gate:holders:.*|throttled|notices:.*"
    r"|expiries|(gate:)?bucket.*|gate:quota:.*|gpauses|gpaused_by|pause:.*|relayed:.*|moved_in:.*|handover:.*"
    r"|results.*|job:.*:output(:end)?|outputs.*|gate_pauses|gate_pause_info)"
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
            if wait.answer == "failed" and (node := facts.jobs.get(wait.value)) and _was_only_cancelled(node):
                yield f"the workflow of #{wait.number} failed at {node}, which was cancelled"
            continue
        job = facts.jobs[wait.job_id]
        if wait.answer is None:
            if job.id not in facts.snapshots[-1].jobs or facts.snapshots[-1].jobs[job.id].state == "dead":
                yield f"the caller of {job} never got an answer"
        elif not _is_true(facts, job, wait):
            yield f"the caller of {job} got the answer {wait.answer} {wait.value} at {wait.end:.3f}"
        elif job.ends:
            ended = max([wait.start, *(time for time in job.ends if time <= wait.end)])
            if wait.end > facts.delayed_until(ended + 2 * TRANSIT, "producer"):
                yield f"the caller of {job} learned at {wait.end:.3f} that it had ended by {ended:.3f}"


def _is_true(facts: Facts, job: Job, wait: Wait) -> bool:
    if not job.stays:
        is_gone = wait.answer == "gone" and bool(facts.may_be_misreported(job) or job.underwent(CANCELS, 0, wait.end))
        return is_gone or any(_is_true(facts, other, wait) for other in facts.stand_ins(job))
    runs = [run for run in job.runs if run.end <= wait.end and facts.stored_verdicts(run) == {"completed"}]
    if wait.answer == "result":
        return any(wait.value == run.serial or run.declared.get("result_ttl", 1) is None for run in runs)
    if wait.answer in ("failed", "cancelled"):
        deaths = [stay for stay in job.stays if stay.state == "dead" and overlaps(stay, wait.start, wait.end)]
        if wait.answer == "failed":
            return any(not stay.is_cancelled for stay in deaths)
        return any(stay.is_cancelled for stay in deaths) or any(
            _was_cancelled_while_waiting(stay) and stay.end <= wait.end for stay in job.last_stays
        )
    if wait.answer == "error":
        if "needs the return type" in wait.value:  # `app.handle` has come too late to learn the type of the result.
            return any(facts.may_lack_history(run, wait.end) for run in runs)
        return "was erased" in wait.value and facts.was_erased(job, wait.end)
    has_lost_result = any(
        facts.may_have_dropped_records(wait.end) or job.underwent(["jobs.remove"], run.end, wait.end) for run in runs
    )
    return wait.answer == "gone" and (job.was_deleted(wait.end) or has_lost_result)


def _was_cancelled_while_waiting(last: Stay) -> bool:
    return last.state != "dead" and last.ended_by in _CANCELLING


def _was_only_cancelled(job: Job) -> bool:
    """Return whether a job has ended as cancelled, without a retry that could have failed."""
    return not job.underwent(REVIVALS) and any(
        last.is_cancelled or _was_cancelled_while_waiting(last) for last in job.last_stays
    )


def hooks_report_each_end(facts: Facts) -> Iterator[str]:
    """Unless a worker has a fault at that time, every job ends in `on_success`, `on_failure` or `on_discard`."""
    if not facts.plan.hooks or not facts.history.all(Leftovers):
        return
    # A job whose call is reported as unconfirmed may still run. Limit: lost replies.
    hooks = Counter((hook.job_id, hook.name) for hook in facts.history.all(Hook) if hook.reason != "unconfirmed")
    for job in facts.jobs.values():
        healthy = Counter(facts.verdict(run) for run in job.runs if facts.is_undisturbed(run))
        stored = Counter(verdict for run in job.runs for verdict in facts.stored_verdicts(run))
        stored["dead"] += len(job.lost_claims(0, inf)) + facts.was_refused(job) * len(job.ends)
        # If an attempt times out after its last undo, the next claim ends the job without calling the task.
        used = [facts.claim_of(run) for run in job.runs]
        unused = [stay for stay in job.stays if stay.state == "active" and stay.is_undoing and stay not in used]
        stored["dead"] += sum(after.state == "dead" for stay in unused if (after := job.stay_after(stay)))
        for stay in job.stays:  # An expiry counts as a failure if an attempt has failed before.
            if stay.is_expired:
                has_failed = "last_error" in job.origin.call.options or bool(job.lost_claims(0, stay.start))
                stored["dead"] += has_failed or any(
                    run.start <= stay.start and run.outcome not in SNOOZES for run in job.runs
                )
        for name, verdict in _HOOKS.items():
            if not healthy[verdict] <= hooks[job.id, name] <= stored[verdict]:
                yield f"on_{name} ran {hooks[job.id, name]} times for {job}"
        reported = sum(hooks[job.id, name] for name in (*_HOOKS, "discard"))
        certain = sum(not facts.worker_faults(time, time + _NOTICE) for time in job.ends)
        # A node may also have been skipped or cancelled before it became a job. Limit: manual retries.
        nodes = facts.events[job.origin.call.number].calls if job.origin.route in WORKFLOWS else []
        retries = [
            each for node in facts.jobs.values() if node.origin.call in nodes for each in node.underwent(REVIVALS)
        ]
        if not certain <= reported <= max(len(job.ends), 1) + len(retries):
            yield f"hooks reported {reported} of the {len(job.ends)} ends of {job}"


def counts_equal_listings(facts: Facts) -> Iterator[str]:
    """At every instant, the counts of a queue, its limits and its lanes, and the tag index, agree with its listing."""
    for snapshot in facts.snapshots:
        for queue, counts in snapshot.counts.items():
            jobs = [job for job in snapshot.jobs.values() if job.queue == queue]
            listed = Counter(job.state for job in jobs)
            listed.update(job.listed_as for job in jobs if job.listed_as != job.state)
            listed["scheduled"] = listed["delayed"] + listed["retrying"]
            listed["blocked_by_limits"] = listed["blocked"]
            changed = [
                task for task in facts.plan.tasks if facts.changed_at(task, "limit") + _RULE_LIFETIME < snapshot.start
            ]
            without_rule = sum(job.state == "blocked" and job.task in changed for job in jobs)
            if 0 < listed["blocked"] - counts["blocked_by_limits"] <= without_rule:
                listed["blocked_by_limits"] = counts["blocked_by_limits"]
            listed["active_in_lanes"] = sum(job.state == "active" and job.lane is not None for job in jobs)
            for name, count in counts.items():
                # The observer leaves out the original of a job that is being moved. Limit: moves.
                if name not in ("completed", "dead_lettered", "cancellations") and count != listed[name]:
                    yield f"{queue} counts {count} {name} at {snapshot.start:.3f}, but lists {listed[name]}"
        for job_id, details in snapshot.details.items():
            state, stored = snapshot.jobs[job_id].state, details.state
            if stored != state and not (stored == "scheduled" and state in ("delayed", "retrying", "blocked")):
                yield f"job #{snapshot.jobs[job_id].number} is {stored} at {snapshot.start:.3f}, but listed as {state}"
        if set(snapshot.tagged or ()) != {job_id for job_id, job in snapshot.jobs.items() if TAG in job.tags}:
            yield f"a search by tag differs from the listing at {snapshot.start:.3f}"


def totals_match_the_outcomes(facts: Facts) -> Iterator[str]:
    """The lifetime counters count each completion, dead-lettering and cancellation once."""
    if not facts.history.all(Leftovers):
        return
    counts = facts.snapshots[-1].counts.values()
    dead = [stay for stay in facts.stays if stay.state == "dead"]
    observed = {
        "completed": sum(stay.ended_by.startswith("complete") for stay in facts.stays),
        "dead_lettered": sum(stay.ended_by != "begin_move" and not stay.is_cancelled for stay in dead),
        "cancellations": sum(stay.ended_by != "begin_move" and stay.is_cancelled for stay in dead)
        + sum(each.transition in _CANCELLING for each in facts.history.all(Deletion)),
    }
    for name, count in observed.items():
        if (total := sum(each[name] for each in counts)) != count:
            yield f"{total} jobs are counted as {name}, and {count} were observed"


def usage_matches_the_runs(facts: Facts) -> Iterator[str]:
    """A lane's usage has the time of its runs and their outcomes, once each. Limit: worker faults."""
    for usage in facts.history.all(Usage):
        faulty = {fault.process for fault in facts.worker_faults(0, inf)}
        for place in sorted({*usage.lanes, *((run.queue, run.lane) for run in facts.runs if run.lane)}):
            minimum, maximum = [0.0] * 3, [0.0] * 3
            for claim in facts.stays:
                if claim.state == "active" and (claim.queue, claim.lane) == place:
                    certain, possible = _usage_of(facts, claim, is_healthy=claim.process not in faulty)
                    minimum, maximum = (
                        [*map(add, minimum, certain, strict=False)],
                        [*map(add, maximum, possible, strict=False)],
                    )
            if facts.may_have_dropped_records(usage.start):
                minimum = [0.0] * 3
            reported = usage.lanes.get(place, (0, 0, 0))
            for name, low, value, high in zip(("time", "completed", "failed"), minimum, reported, maximum, strict=True):
                if not low - TICK <= value <= high + TICK:
                    yield f"{place} reports {name} {value:.3f}, instead of {low:.3f} to {high:.3f}"


def _usage_of(facts: Facts, claim: Stay, *, is_healthy: bool) -> tuple[Sequence[float], Sequence[float]]:
    """Return the minimum and the maximum time, completions and failures that a claim adds."""
    is_cancelled = any(
        stay.is_cancelled and (stay.job_id, stay.token) == (claim.job_id, claim.token) for stay in facts.stays
    )
    if (job := facts.jobs.get(claim.job_id)) is None:  # The child of a durable task.
        outcomes = claim.ended_by.startswith("complete"), claim.ended_by == "retry" and not is_cancelled
        return ((0, *outcomes), (claim.end - claim.start, *outcomes)) if is_healthy else ((0, 0, 0), (inf, 1, 1))
    run = next((run for run in job.runs if facts.claim_of(run) is claim), None)
    effects = [each for each in facts.history.all(Effect) if run and each.serial == run.serial]
    state, wait = (after.state, after.wait) if (after := job.stay_after(claim)) else ("", "")
    last = after if after and claim.ended_by == "reap" else claim  # A late completion counts until the next claim.
    completed = last.ended_by.startswith("complete")
    # A cancelled job that goes on to its undos has not failed yet. A step that fails suspends its job.
    failed = claim.ended_by == "retry" and state != "pending" and not is_cancelled
    may_have_failed = (claim.ended_by == "retry" or state == "dead") and not is_cancelled
    may_have_failed |= claim.ended_by == "suspend" and bool(wait == "backoff" or state != "scheduled" or effects)

    minimum, maximum, end = 0.0, claim.end - claim.start, claim.end
    if run is not None:
        # A step can outlast the task's function, and a thread its worker. Limit: threads.
        size, end = len(run.batch) or 1, max(end, run.end, *(min(each.end, each.interrupted_at) for each in effects))
        minimum = max(min(run.end, facts.shutdown_deadline(run), facts.given_up_at(run)) - run.start, 0) / size
        is_exact = is_healthy and not (facts.steps[run.serial] or effects)
        maximum = (run.end - run.start if is_exact else end - claim.start) / size + TICK
    if is_healthy:
        return (minimum, completed, failed), (maximum, completed, may_have_failed)
    # A frozen worker is late to notice an end, and one that has lost a reply assumes that its failure was stored.
    faults = [fault for fault in facts.worker_faults(claim.start, end) if fault.process == claim.process]
    maximum += sum(fault.end - fault.start for fault in faults)
    return (0, 0, 0), (maximum, completed, may_have_failed or bool(faults))


def waiting_jobs_are_listed_truthfully(facts: Facts) -> Iterator[str]:
    """A job that waits after a run is listed as retrying if that failed, or else by its wait, with its due time."""
    for job in facts.jobs.values():
        for time, listed in job.sightings:
            run = job.last_run(time)
            if run is None or job.underwent((*RESCHEDULES, *CANCELS), run.start, time):
                continue
            due, claim = facts.due_after(run), facts.claim_of(run)
            # `RateLimited` pauses the queue or lane instead of scheduling the job.
            if due is None or claim is None or not claim.end < time < due - TICK or facts.has_paused(run):
                continue
            if run.outcome != "suspended" and facts.may_expire(job, min(due, listed.due or time)):
                continue  # The delay ends at the job's expiry.
            state = "retrying" if facts.verdict(run) == "retry" else "delayed"
            if run.outcome == "suspended":
                state = {"sleep": "sleeping", "backoff": "retrying"}.get(facts.wait_of(run), "awaiting_signal")
            if state == "awaiting_signal":  # It is listed with its timeout, whenever the signal comes.
                due = facts.steps[run.serial][-1].start + SIGNAL_TIMEOUT
            latest = due + TRANSIT if facts.is_undisturbed(run) else due + TRANSIT + claim.end - run.start
            if listed.listed_as != state or not due - TRANSIT <= (listed.due or inf) <= latest:
                yield f"{job} is {listed.listed_as} until {listed.due} at {time:.3f}, not {state} until {due:.3f}"


def operator_actions_take_effect(facts: Facts) -> Iterator[str]:
    """An action changes the jobs that it selects and no others, and a job that it has cancelled does not run again."""
    for job in facts.jobs.values():
        yield from _check_confirmations(job)
        yield from _check_node(facts, job)
        yield from _find_ignored_cancellations(facts, job)
        yield from _find_unrequested_changes(job)
    for action in facts.actions:
        # Limit: lost replies. A workflow's nodes follow later, which `_check_node` tests.
        if action.verdict in ("refused", "unknown") or action.event.do.startswith("workflows."):
            continue
        for job_id, before in action.before.items():
            if job_id not in facts.jobs or not selects(action, job_id, before):
                continue
            job, after = facts.jobs[job_id], action.after.get(job_id)
            if not _has_raced(facts, action, job) and not _has_effect(facts, action, job, before, after):
                yield f"{action.event.do} at {action.start:.3f} left the {before.state} {job} {after and after.state}"


def _has_raced(facts: Facts, action: Action, job: Job) -> bool:
    """Return whether anything else has changed a job while an action was under way. Limit: races."""
    changes = [stay for stay in job.stays if action.event.remote and action.start <= stay.end <= action.end]
    if any(
        stay.ended_for != "producer" or action.event.do not in _CAUSES.get(stay.ended_by, DELETIONS) for stay in changes
    ):
        return True
    rivals = [other for other in job.actions if other is not action and overlaps(other, action.start, action.end)]
    return bool(changes) and bool(rivals or facts.may_be_resent(job))


def _find_unrequested_changes(job: Job) -> Iterator[str]:
    for stay in job.stays:
        if stay.cancelled_at < inf and not job.underwent(CANCELS, job.revived_at(stay.start), stay.cancelled_at):
            yield f"{job} was cancelled at {stay.cancelled_at:.3f}, although no action selected it"
        names = () if stay.ended_for.startswith("worker") else _CAUSES.get(stay.ended_by, ())
        if names and job.stay_after(stay) and not any(may_act_at(action, stay.end) for action in job.underwent(names)):
            yield f"{stay.ended_by} changed {job} at {stay.end:.3f}, although no action selected it"


def _check_confirmations(job: Job) -> Iterator[str]:
    """Check that the reply to a cancellation or a removal is true, whatever it has raced with."""
    for action in job.underwent(["jobs.cancel", "jobs.remove"], job.arrived_at):
        if action.verdict in ("Cancelled", "Removed") and all(stay.end > action.end for stay in job.last_stays):
            yield f"{job} has outlasted {action.event.do} at {action.end:.3f}"
        if action.verdict == "CancelRequested" and all(stay.cancelled_at > action.end for stay in job.stays):
            yield f"{job} was not asked to stop at {action.end:.3f}"


def _check_node(facts: Facts, job: Job) -> Iterator[str]:
    """Check that an action on a workflow reaches a node other than its handler. Limit: periodic checks."""
    call = job.origin.call
    is_last = call is facts.events[call.number].calls[-1]
    for action in job.underwent(["workflows.cancel", "workflows.delete", "workflows.retry"]):
        deadline = facts.delayed_until(action.end + IDLE_ADVANCE)
        for stay in job.stays if action.verdict == "True" else ():
            if action.event.do == "workflows.retry":
                is_missed = stay.state == "dead" and stay.start < action.start and stay.end > deadline
                is_missed = is_missed and not facts.needs_force(job, stay.start)
                is_needed = job.origin.route != ("on_error" if is_last else "optional") and not job.underwent(
                    CANCELS, action.start
                )
            else:
                is_missed = stay.state != "dead" and min(stay.end, stay.cancelled_at) > max(stay.start, deadline)
                is_needed = not (is_last and job.origin.route == "always") and not job.underwent(
                    REVIVALS, action.start, stay.start
                )
            if is_missed and is_needed:
                yield f"{job} is still {stay.state} after {action.event.do} at {action.end:.3f}"


def _find_ignored_cancellations(facts: Facts, job: Job) -> Iterator[str]:
    for stay in job.stays:
        after = job.stay_after(stay)
        is_forgotten = after and stay.state != "dead" and stay.cancelled_at < inf and after.cancelled_at == inf
        if is_forgotten and not job.underwent(["workflows.retry"], 0, stay.end):
            yield f"the cancellation of {job} was forgotten at {stay.end:.3f}"
    for run in job.runs:
        time = facts.cancelled_at(run)
        is_inherited = time == facts.claimed_at(run)
        if is_inherited or (run.start > time + TRANSIT and facts.is_undisturbed(run)):  # Limit: claimed jobs.
            yield f"{job} started at {run.start:.3f}, after it was cancelled at {time:.3f}"


def _has_effect(facts: Facts, action: Action, job: Job, before: Listed, after: Listed | None) -> bool:
    name = action.event.do
    if name in DELETIONS:
        return _is_deleted(facts, action, job, before, after)
    if after is None:
        return bool(facts.successors(job))
    if name in REVIVALS and before.state == "dead":
        is_skipped = name == "bulk.retry" and before.error.startswith(("expired", "refused"))
        if name == "bulk.retry" and "cancelled" not in action.event.options:
            death = [stay for stay in job.stays if stay.state == "dead" and stay.start <= action.start][-1]
            if death.is_cancelled or (death.cancelled_at < inf and not death.has_undos):
                return after.listed_as == before.listed_as
        is_skipped |= facts.needs_force(job, action.start) and "force" not in action.event.options
        is_skipped |= bool(facts.replacements(job.id, action.end))
        return (after.state != "dead" and not after.error) or is_skipped or facts.is_replaced(action, job)
    if name == "bulk.move":
        return _is_moved(facts, action, job, before, after)
    if name == "lanes.reassign" and action.verdict == "Reassigned":
        return after.lane == action.event.lane
    if name in RESCHEDULES and name != "jobs.reprocess" and before.state in ("delayed", "retrying"):
        if name == "jobs.reschedule":
            return action.start - TICK <= (after.due or inf) - action.event.seconds <= action.end + TICK
        stay = job.stay_at(action.end)
        return after.state in ("pending", "active") or bool(stay and stay.wait == "follow")
    return (after.state == "dead") == (before.state == "dead")


def _is_deleted(facts: Facts, action: Action, job: Job, before: Listed, after: Listed | None) -> bool:
    name, stay = action.event.do, job.stay_at(action.end)
    has_undos = bool(stay and stay.has_undos)
    if name == "bulk.erase":
        return before.state != "active" if after is None else before.state == "active" or has_undos
    if name == "jobs.trim_dead" and facts.plan.keeps_failures:
        return after is not None
    if name in REMOVALS:
        is_needed = job.origin.declared.get("limit", {}).get("ordered") or job.origin.route in WORKFLOWS
        has_slot = any(
            each.name == "concurrency" and each.covers(before.queue, before.lane, before.task)
            for each in facts.settings
        )
        is_refused = before.state == "active" and (has_slot or _is_bound(facts, job, action.end))
        if before.state == "active":  # `has_undos` only describes the start of the attempt.
            has_undos |= _declares_undo(job.origin.call.program)
        is_refused |= has_undos and "force" not in action.event.options
        return after is None or is_refused or bool(name == "jobs.free_memory" and is_needed)
    if before.state == "dead":
        return after is not None
    # Only a worker can end a job that is running or has steps.
    steps = [step for run in job.runs for step in facts.steps[run.serial] if step.kind not in UNRECORDED_STEPS]
    if after is None:
        return before.state != "active" and not (job.source or any(step.end < action.start for step in steps))
    is_asked = any(stay.cancelled_at <= action.end <= stay.end for stay in job.stays)
    return is_asked and bool(before.state == "active" or job.source or any(step.start <= action.end for step in steps))


def _declares_undo(program: list[Statement]) -> bool:
    return any("undo" in each.options or _declares_undo(each.body + each.other) for each in program)


def _is_moved(facts: Facts, action: Action, job: Job, before: Listed, after: Listed) -> bool:
    if after.queue != before.queue:
        is_waiting = before.state in ("delayed", "retrying", "dead")
        return not is_waiting or (after.state, after.due, after.error) == (before.state, before.due, before.error)
    serials = {run.serial for run in job.runs if run.start <= action.end}
    has_steps = any(step.kind not in ("checkpoint", "progress") for serial in serials for step in facts.steps[serial])
    return before.state in ("active", "blocked") or has_steps or _is_bound(facts, job, action.end)


def _is_bound(facts: Facts, job: Job, time: float) -> bool:
    """Return whether a job has a feature for which a move, or a removal while it runs, is refused."""
    task = job.origin.call.task
    is_limited = any(limit for limit, _, _ in facts.declared_limits(task, job.origin.start, time)) or any(
        each.task == task and each.start <= time and job.origin.start <= each.end for each in facts.settings
    )
    is_unique = unique_key(job.origin) is not None or job.origin.route == RERUN  # A key prevents a second copy.
    return is_limited or is_unique or job.origin.route in ("schedule", *WORKFLOWS)


def kept_failures_are_never_dropped(facts: Facts) -> Iterator[str]:
    """No process drops a dead job or a failed workflow that the policy of its queue keeps."""
    for kept in facts.history.all(KeptFailures):
        yield from _describe_losses(kept)
        for stay in facts.history.all(Stay):
            if stay.ended_by in ("purge", "drop_failures") and stay.end < kept.start:
                yield f"{stay.ended_for} dropped {stay.job_id} at {stay.end:.3f}"


def kept_results_are_never_dropped(facts: Facts) -> Iterator[str]:
    """No process drops a result that the policy of its queue keeps."""
    for kept in facts.history.all(KeptResults):
        yield from _describe_losses(kept)


def _describe_losses(kept: KeptFailures | KeptResults) -> list[str]:
    return [f"{lost} is gone at {kept.start:.0f}" for lost in sorted({*kept.before} - {*kept.after})]


def nothing_outlives_its_retention(facts: Facts) -> Iterator[str]:
    """A job that is gone leaves only what expires or is swept, and after all retention periods only settings remain."""
    remaining = facts.snapshots[-1].jobs
    for leftovers in facts.history.all(Leftovers):
        for key in filterfalse(_UNSERVED_MARKERS.fullmatch, leftovers.keys):
            is_of_dead_job = any(job_id in key for job_id in remaining) or (remaining and ":dead" in key)
            is_retained = not leftovers.is_after_retention and (
                is_of_dead_job or _SWEPT_LATER.fullmatch(key) or _is_line_in_use(facts, key)
            )
            is_retained = is_retained or bool(facts.plan.hooks and _SUBSCRIPTIONS.fullmatch(key))
            is_obliterated = leftovers.is_after_retention and facts.plan.obliterates and key.startswith("emq:")
            if is_obliterated or not (is_retained or _SETTINGS.fullmatch(key)):
                yield f"{key} is left at {leftovers.start:.0f}"


def _is_line_in_use(facts: Facts, key: str) -> bool:
    """Return whether the line of an ordered key has a dead job, or one whose worker was lost or lacked that rule.

    Limit: periodic checks. Limit: changed rules.
    """
    for job in facts.jobs.values() if ":gate:line:" in key else ():
        task = job.origin.call.task
        names = {limit.get("name", task) for limit, _, _ in facts.declared_limits(task) if "ordered" in limit}
        is_left = job.id in facts.snapshots[-1].jobs or any(
            fault.process == stay.ended_for
            for stay in job.last_stays
            for fault in facts.worker_faults(stay.end, stay.end + TRANSIT)
        )
        for run in job.runs[-1:]:
            last_limit = run.declared.get("limit")
            is_left |= last_limit != job.origin.declared.get("limit")
            # A call without a limit still joins a line if a worker of another release admits or blocks the job.
            is_left |= not last_limit and any(stay.was_ordered for stay in job.last_stays)
        if is_left and any(f":gate:line:{name}:" in key for name in names):
            return True
    return False
