"""The promises about durable steps, signals and workflows."""

from collections.abc import Iterator
from itertools import pairwise
from math import inf

from tests.simulator.checks.facts import (
    DELETIONS,
    IDLE_ADVANCE,
    RESCHEDULES,
    REVIVALS,
    TICK,
    TRANSIT,
    Facts,
    Job,
    may_have_changed,
    overlaps,
)
from tests.simulator.history import Action, Run, Step, Wait
from tests.simulator.plan import ITEMS, PAUSE, SIGNAL_TIMEOUT, Event


def _journals(facts: Facts) -> Iterator[tuple[Job, list[Step]]]:
    """Yield each job's visits to each of its steps."""
    for job in facts.all_lives:
        for name in dict.fromkeys(step.name for run in job.runs for step in facts.steps[run.serial]):
            yield job, facts.steps_of(job, name)


def finished_steps_do_not_repeat(facts: Facts) -> Iterator[str]:
    """Once the function of a durable step has returned, it is not called again, and the step keeps that value."""
    for job, visits in _journals(facts):
        # `retries_continue_programs` covers a step that has failed.
        finished = [step for step in visits if step.end < inf and step.value != "failed"]
        kind, name = visits[0].kind, visits[0].name
        if kind in ("step", "wait_for_signal", "wait_for") and len({step.value for step in finished}) > 1:
            yield f"{name} of {job} returned {[step.value for step in finished]}"
        healthy = [step for step in visits if facts.kept_lease(facts.runs[step.serial - 1])]
        for first, second in pairwise(healthy):
            is_final = first in finished or _had_time_to_store(facts, first)
            if is_final and (second.is_executed or (kind == "iterate" and second.value)):
                yield f"{name} of {job} was executed again at {second.start:.3f}"
            if first.end < inf and kind == "checkpoint" and healthy == visits and (second.value or 0) < first.serial:
                yield f"{job} lost its checkpoint at {second.start:.3f}"


def loops_skip_exactly_their_finished_items(facts: Facts) -> Iterator[str]:
    """A loop continues after its finished items. If a generator no longer begins with those, the job fails."""
    for job, visits in _journals(facts):
        for index, step in enumerate(visits if visits[0].kind == "iterate" else ()):
            run, earlier = facts.runs[step.serial - 1], visits[:index]
            if any(each.end < inf or _passed(each) == each.items != [] for each in earlier) and not step.value:
                continue  # The loop may have ended before.
            possible = [[], *(_passed(each)[: count + 1] for each in earlier for count in range(ITEMS))]
            if step.end == inf and not step.value:
                if run.outcome == "fail" and all(step.items[: len(each)] == each for each in possible):
                    yield f"{step.name} of {job} failed at {run.end:.3f}, although its items were the same"
                continue
            skipped = step.items[: step.items.index(step.value[0])] if step.value else step.items
            yielded = skipped + step.value
            if skipped not in possible or yielded != step.items[: ITEMS if step.end < inf else len(yielded)]:
                yield f"{step.name} of {job} yielded {step.value} of {step.items} at {step.start:.3f}"
            stored = [_passed(each)[:-1] for each in earlier if facts.stores_successes(facts.runs[each.serial - 1])]
            if facts.kept_lease(run) and any(skipped[: len(each)] != each for each in stored):
                yield f"{step.name} of {job} skipped {skipped} at {step.start:.3f}, but had finished {stored}"


def _passed(step: Step) -> list[int]:
    """Return a loop's items up to the last that it has yielded, which may be unfinished."""
    return step.items[: step.items.index(step.value[-1]) + 1] if step.value else []


def _had_time_to_store(facts: Facts, step: Step) -> bool:
    """Return whether a step's function has returned, and its worker has lasted long enough to store the result.

    `programs_have_the_same_effects_under_faults` covers the steps of programs.
    """
    return step.returned_at < inf and facts.stores_successes(facts.runs[step.serial - 1])


def durable_waits_end_on_time(facts: Facts) -> Iterator[str]:
    """A sleep or a wait without a signal lasts its time, and suspends the job once."""
    for job, visits in _journals(facts):
        # An attempt that has lost its lease may only reach the wait after a later attempt has finished waiting.
        first = min(visits, key=lambda step: step.start)
        duration = {"sleep": PAUSE, "wait_for_signal": SIGNAL_TIMEOUT}.get(first.kind)
        if duration is None:
            continue
        if any(step.value is None and step.end < first.start + duration - TICK for step in visits):
            yield f"{first.name} of {job} ended early"
        runs = [facts.runs[step.serial - 1] for step in visits if step.end == inf]
        suspensions = [
            run
            for run in runs
            if run.outcome == "suspended" and facts.verdict(run) and facts.wait_of(run) == first.kind
        ]
        # Limit: races. A job that an operator wakes suspends again, since that does not shorten its wait.
        wakes = job.underwent((*RESCHEDULES, "jobs.signal"), runs[0].start - TRANSIT, runs[-1].end) if runs else []
        signals = [each for each in wakes if each.event.do == "jobs.signal"]
        idle = [each for each in signals if not any(overlaps(each, r.start - TRANSIT, r.end + TRANSIT) for r in runs)]
        if len(suspensions) > 1 + len(wakes) - len(idle):
            yield f"{first.name} suspended {job} {len(suspensions)} times"


def signals_are_received_once(facts: Facts) -> Iterator[str]:
    """Each signal is received by one wait, oldest first, and no wait times out while one is stored."""
    for job in facts.all_lives:
        sent = [action.event.options.get("value", 1) for action in facts.signals(job) if action.verdict == "SignalSent"]
        if len(set(sent)) < len(sent):
            yield f"{job} stored a signal twice"
    received: dict[Job, list[int]] = {}
    for job, visits in _journals(facts):
        step = next((step for step in visits if step.end < inf and step.kind == "wait_for_signal"), None)
        if step is None:
            continue
        earlier = received.setdefault(job, [])
        signals = [(action.event.options.get("value", 1), action) for action in facts.signals(job)]
        stored = [(value, action) for value, action in signals if value not in earlier and action.start < step.end]
        confirmed = [(value, action) for value, action in stored if action.verdict in ("SignalSent", "Duplicate")]
        if step.value is None:
            starts = sorted(visit.start for visit in visits)
            sent_at = min(starts[0] + SIGNAL_TIMEOUT, step.start) - TRANSIT
            resumed_at = starts[:2][-1] - TRANSIT
            if any("late" in action.event.options and action.end < resumed_at for _, action in confirmed):
                yield f"{step.name} of {job} timed out although a late signal was stored"
        else:
            earlier.append(step.value)
            sent_at = min((action.start for value, action in stored if value == step.value), default=inf)
        if sent_at == inf:
            yield f"{step.name} of {job} received {step.value}, which was not sent or was already received"
        elif missed := [value for value, action in confirmed if action.end < sent_at]:
            yield f"{step.name} of {job} received {step.value} instead of {missed[0]}"


def _workflows(facts: Facts) -> Iterator[tuple[Event, Wait, list[list[Run]]]]:
    """Yield each accepted workflow with its caller's wait and the runs of each node."""
    for wait in facts.history.all(Wait):
        if wait.job_id is None:
            event = facts.events[wait.number]
            yield event, wait, [[run for run in facts.runs if run.number == call.number] for call in event.calls]


def _has_succeeded(runs: list[Run], by: float = inf) -> bool:
    return any(run.outcome == "success" and run.end <= by for run in runs)


def workflows_end(facts: Facts) -> Iterator[str]:
    """Every workflow ends with the outcome of its nodes, and none waits for a dead job of its own."""
    for event, wait, nodes in _workflows(facts):
        required = {"optional": nodes[-1:], "on_error": nodes[:-1] or nodes}.get(event.do, nodes)
        deletions = [action for action in facts.actions if action.event.do in DELETIONS and action.start <= wait.end]
        is_touched = any(_concerns(facts, action, event) for action in deletions)
        jobs = [job for job in facts.jobs.values() if job.origin.call in event.calls]
        needed = {"optional": event.calls[-1:], "on_error": event.calls[:-1] or event.calls}.get(event.do, event.calls)
        is_erased = any(facts.was_erased(job, wait.end) for job in jobs) and "was erased" in str(wait.value)
        if (wait.answer in (None, "error") and not is_erased) or (wait.answer == "gone" and not is_touched):
            yield f"the workflow of #{wait.number} gave its caller no answer: {wait.answer} {wait.value}"
        elif wait.answer == "result" and not all(_has_succeeded(runs, wait.end) for runs in required):
            yield f"the workflow of #{wait.number} completed without all of its nodes"
        elif wait.answer == "failed" and not is_touched:
            if not any(job.was_dead(0, wait.end) for job in jobs if job.origin.call in needed):
                yield f"the workflow of #{wait.number} failed, although no node did"
            has_last = any(job.origin.call is event.calls[-1] for job in jobs)
            if event.do in ("always", "on_error", "optional") and not has_last:
                yield f"the workflow of #{wait.number} failed without running its last node"
        changes = [action.end for action in facts.actions if _concerns(facts, action, event)]
        changes += [time for job in jobs for time in job.ends]
        last_change = max([wait.start, *(time for time in changes if time <= wait.end + TRANSIT)])
        if facts.delayed_until(last_change + IDLE_ADVANCE) < wait.end < inf:
            yield f"the workflow of #{wait.number} ended at {wait.end:.3f}, long after its nodes"
        yield from _find_deadlocks(facts, event)


def _concerns(facts: Facts, action: Action, event: Event) -> bool:
    """Return whether an action may have affected a workflow or one of its nodes, even one that was never listed."""
    return (
        any(
            stay.job_id not in facts.jobs and may_have_changed(action, stay)
            for stay in facts.stays
            if action.event.remote or stay.start >= action.start  # A purge creates the nodes that are on their way.
        )
        or facts.events.get(action.event.job or 0) is event
        or any(action in job.actions for job in facts.jobs.values() if job.origin.call in event.calls)
    )


def _find_deadlocks(facts: Facts, event: Event) -> Iterator[str]:
    own = {call.number for call in event.calls}
    retried = {job.origin.call.number for job in facts.jobs.values() if job.underwent(REVIVALS)}
    for snapshot in facts.snapshots:
        jobs = [(job, facts.gate(job.number, job.lane)) for job in snapshot.jobs.values() if job.number is not None]
        for job, gate in jobs if snapshot.is_settled else ():
            dead = {other.number for other, other_gate in jobs if other.state == "dead" and other_gate == gate}
            if job.number not in own or job.state != "blocked" or not dead:
                continue
            # An operator has put a node in line again beside its own handler. Limit: manual retries.
            if retried & {job.number, *dead} and event.do in ("optional", "always", "on_error"):
                continue
            task = facts.enqueues[job.number].call.task
            if not any("ordered" in limit for limit, _, _ in facts.declared_limits(task)):
                continue  # A dead job holds no other limit. `ready_jobs_start_promptly` judges those waits.
            if facts.changed_at(task, "limit") < snapshot.start:  # A worker may have given the node another key.
                same_task = {number for number, enqueue in facts.enqueues.items() if enqueue.call.task == task}
                dead |= {other.number for other, _ in jobs if other.state == "dead"} & same_task
            # Parallel nodes are only accepted with `on_dead="skip"`, which a deploy may remove. Limit: changed rules.
            has_skipped = "on_dead" in facts.enqueues[job.number].declared.get("limit", {})
            if dead <= own and not (has_skipped and facts.has_changed_rule(task, snapshot.start)):
                yield f"node #{job.number} is blocked by a dead node of its own workflow"


def workflow_nodes_follow_their_dependencies(facts: Facts) -> Iterator[str]:
    """A node becomes one job, which starts after its dependencies have succeeded or, for a handler, ended."""
    for event, _, nodes in _workflows(facts):
        for index, runs in enumerate(nodes):
            is_last = index == len(nodes) - 1
            if len({run.job_id for run in runs}) > 1:
                yield f"node #{runs[0].number} became several jobs"
            if not runs or not index or event.do == "group" or (event.do == "chord" and not is_last):
                continue
            start, earlier = runs[0].start, [run for node in nodes[:index] for run in node]
            # Limit: manual retries.
            retries = [each for each in facts.actions if each.event.do in REVIVALS and _concerns(facts, each, event)]
            retried_at = min((action.start for action in retries), default=inf)
            earlier = [run for run in earlier if run.start < retried_at]
            if not is_last or event.do in ("chain", "chord"):
                if not all(_has_succeeded(node, start) for node in nodes[:index]):
                    yield f"node #{runs[0].number} started before its dependencies had succeeded"
            elif any(run.end > start and facts.kept_lease(run) for run in earlier):
                yield f"node #{runs[0].number} started before the earlier nodes had ended"
            elif event.do == "on_error" and any(
                facts.verdict(run) == "completed" for run in nodes[index - 1] if run in earlier
            ):
                yield f"the error callback #{runs[0].number} ran without an error"
