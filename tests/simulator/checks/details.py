"""The promises about what an operator sees of one job, its journal and the limits that hold it back."""

from collections.abc import Iterator
from itertools import combinations
from math import inf, nextafter

from tests.simulator.checks.facts import (
    CANCELS,
    DELETIONS,
    MOVES,
    RESCHEDULES,
    TICK,
    TRANSIT,
    WORKFLOWS,
    Facts,
    Job,
    is_debounced,
    option,
    parse_rate,
    quotas,
    unique_key,
    uniqueness,
)
from tests.simulator.history import Action, Blocker, Details, Listed, Run, Snapshot
from tests.simulator.plan import SIGNAL, UNRECORDED_STEPS, Options

_CIPHERTEXT_FACTOR, _CIPHERTEXT_BYTES = 1.42, 188
"""Encryption grows a value by at most this factor plus these bytes. A journal's size includes that."""
_ERRORS = {"error": "ConnectionError", "fail": "planned"}
_WAITS = {"sleep": "sleep", "wait_for_signal": "signal"}


def details_match_the_history(facts: Facts) -> Iterator[str]:
    """A job shows the options of its calls, and the attempts, error, wait and times that follow from its runs."""
    for time, job, listed, details in facts.inspections():
        expected = _from_calls(facts, job, listed, details, time) | _from_last_run(facts, job, listed, time)
        # A retry at this instant has happened unless the job is still dead.
        revived_at = job.revived_at(time if listed.state == "dead" else nextafter(time, inf))
        if not job.underwent(CANCELS, revived_at, time) and not _has_lost_a_node(facts, job, time):
            expected["is_cancelled"] = False
        for name, value in expected.items():
            if getattr(details, name) != value:
                yield f"{job} shows {name}={getattr(details, name)} instead of {value} at {time:.3f}"
        for problem in _check_last_change(facts, job, listed, details, time):
            yield f"the {listed.state} {job} {problem} at {time:.3f}"


def _has_lost_a_node(facts: Facts, job: Job, time: float) -> bool:
    """Return whether another node of a job's workflow has died or been deleted, which may cancel the rest."""
    calls = facts.events[job.origin.call.number].calls if job.origin.route in WORKFLOWS else []
    return any(
        node.underwent(DELETIONS, 0, time) or any(stay.state == "dead" and stay.start <= time for stay in node.stays)
        for node in facts.jobs.values()
        if node is not job and node.origin.call in calls
    )


def _from_calls(facts: Facts, job: Job, listed: Listed, details: Details, time: float) -> Options:
    current = facts.enqueues[listed.number or 0]
    expected = {"max_attempts": option(current, "max_attempts")} if facts.is_certain(current) else {}
    if expected == {"max_attempts": None} and details.max_attempts in facts.storable_limits(job, time):
        expected["max_attempts"] = details.max_attempts
    if unique_key(job.origin) and (calls := facts.absorbed_calls(job, time)):
        until = (uniqueness(job.origin) or {}).get("until", "finished")
        expected["unique_rule"] = "debounce" if is_debounced(job.origin) else until
        expected["duplicates"] = len(calls) - 1
        expected["priority"] = max(option(call, "priority", 0) for call in calls)
        expected["key_expires"] = option(current, "expires_in") is not None
    return expected


def _from_last_run(facts: Facts, job: Job, listed: Listed, time: float) -> Options:
    run = job.last_run(time)
    if not _is_latest(facts, job, run, time):
        return {}
    expected: Options = {"attempts": run.attempt if run else 0}
    if run and run.outcome == "suspended" and listed.state == "delayed" and time < (facts.due_after(run) or 0) - TICK:
        expected["error"] = None
        # If it was promoted and claimed since, it may be waiting for its limit instead.
        if not any(stay.state == "active" and run.end < stay.start <= time for stay in job.stays):
            expected["wait"] = _WAITS.get(facts.wait_of(run))
    return expected


def _is_latest(facts: Facts, job: Job, run: Run | None, time: float) -> bool:
    """Return whether the server knows of a run, and any later claim was returned unused.

    Limit: worker faults. Limit: claimed jobs.
    """
    own = run and facts.claim_of(run)
    if run and (not own or own.ended_by == "reap" or run.start < job.created_at(time)):
        return False
    later = [stay for stay in job.stays[job.stays.index(own) + 1 if own else 0 :] if stay.start <= time]
    return all(stay.end <= time and stay.ended_by in ("block", "release") for stay in later if stay.state == "active")


def _check_last_change(facts: Facts, job: Job, listed: Listed, details: Details, time: float) -> Iterator[str]:
    if (details.died_at is not None) != (listed.state == "dead"):
        yield f"has the time of death {details.died_at}"
    run = job.last_run(time)
    deaths = [stay.start for stay in job.stays if stay.state == "dead" and stay.start <= time]
    if details.died_at is not None and not any(
        abs(details.died_at - each) <= TICK for each in deaths[-1 - len(job.underwent(MOVES)) :]
    ):
        yield f"died at {details.died_at}"
    if run is None or not _is_latest(facts, job, run, time):
        return
    changed_at = max(run.end, job.revived_at(time))
    # The checks of programs know the errors of undos, and of the steps that are refused.
    is_own = not run.is_undoing and not (
        run.outcome == "fail" and any(step.end == inf for step in facts.steps[run.serial])
    )
    is_own &= "cancelled" not in facts.allowed_verdicts(run) or not (details.error or "").startswith("cancelled")
    is_own &= not (facts.has_outlasted_timeout(run) and "JobTimeoutError" in (details.error or ""))
    if listed.state in ("dead", "retrying") and is_own and _ERRORS.get(run.outcome, "") not in (details.error or ""):
        yield f"has the error {details.error!r}"
    has_waited = any(stay.state in ("scheduled", "dead") and run.end <= stay.end <= time for stay in job.stays)
    if listed.state == "pending" and has_waited and (details.ready_at or 0) < changed_at - TICK:
        yield f"has been ready since {details.ready_at}"


def journals_list_what_happened(facts: Facts) -> Iterator[str]:
    """A journal has each finished step and each signal once, in order, and only those count towards its bounds."""
    for time, job, _, details in facts.inspections():
        for entries, usage in ((details.steps, details.step_usage), (details.signals, details.signal_usage)):
            if [entry.number for entry in entries] != list(range(1, len(entries) + 1)):
                yield f"the journal of {job} is misnumbered at {time:.3f}: {entries}"
            size = sum(entry.size for entry in entries)
            max_size = _CIPHERTEXT_FACTOR * size + _CIPHERTEXT_BYTES * len(entries) if facts.plan.keys else size
            if usage[0] != len(entries) or not size <= usage[1] <= max_size:
                yield f"the journal of {job} counts {usage} for {entries}"
            if not all(job.lineage[0].origin.start - TICK <= entry.saved_at <= time + TICK for entry in entries):
                yield f"the journal of {job} has impossible times at {time:.3f}: {entries}"
        steps = [step for run in job.runs for step in facts.steps[run.serial] if step.kind not in UNRECORDED_STEPS]
        created_at = job.created_at(time)  # Limit: manual retries.
        finished = list(dict.fromkeys(step.name for step in steps if created_at <= step.start and step.end < time))
        shown = [entry.name for entry in details.steps if entry.name in finished]
        # Steps that overlap are numbered as they are first stored.
        starts = {step.name: step.start for step in reversed(steps) if created_at <= step.start}
        ends = {step.name: step.end for step in reversed(steps) if created_at <= step.start and step.end < time}
        # The steps that a copy has kept are in the order of its original, whatever the order of their replays.
        pairs = [(a, b) for a, b in combinations(shown, 2) if a not in job.kept or b not in job.kept]
        if sorted(shown) != sorted(finished) or any(ends[b] <= starts[a] for a, b in pairs):
            yield f"{job} lists the steps {shown} instead of {finished} at {time:.3f}"
    for job in facts.jobs.values():
        yield from _check_signal_verdicts(facts, job)


def _check_signal_verdicts(facts: Facts, job: Job) -> Iterator[str]:
    job_ids = [each.id for each in job.lineage]  # A copy also knows the signals that it has kept.
    signals = [action for action in facts.actions if action.event.do == "jobs.signal" and action.target in job_ids]
    for action in (action for action in signals if action.target == job.id):
        listed, created_at = action.before.get(job.id), job.created_at(action.end)
        is_present = (
            created_at <= action.start
            and job.stay_at(action.end)
            and not job.underwent(MOVES, action.start, action.end)
        )
        if listed is None or not is_present or action.verdict == "unknown":  # Limit: races.
            continue
        if action.verdict == "refused" and facts.is_disturbed(action.start, action.end, "server"):
            continue  # Limit: full server.
        name = action.event.options.get("name", SIGNAL)
        if action.verdict not in _signal_verdicts(facts, action, signals, created_at):
            yield f"a signal for {job} at {action.start:.3f} was answered with {action.verdict}"
        run = job.last_run(action.start)
        if (
            action.verdict == "SignalSent"
            and run
            and run.end + TRANSIT < action.start <= action.end <= (facts.due_after(run) or 0)
        ):
            is_waiting = run.outcome == "suspended" and facts.wait_of(run) == "wait_for_signal"
            is_known = listed.state == "delayed" and not job.underwent(RESCHEDULES, run.end, action.end)
            if is_known and (SIGNAL in action.awaited_instead) != (is_waiting and name != SIGNAL):
                yield f"{job} is said to wait for {action.awaited_instead} instead of {name} at {action.start:.3f}"


def _signal_verdicts(facts: Facts, action: Action, signals: list[Action], created_at: float) -> Iterator[str]:
    """Yield the verdicts that a signal can get, given the others for its job."""
    options = action.event.options
    defaults = {"value": 1, "late": True}  # Being late does not change a signal's identity.
    equal = [each for each in signals if each is not action and defaults | each.event.options == defaults | options]
    equal = [
        each for each in equal if "repeats" not in options and each.start <= action.end and each.verdict != "refused"
    ]
    if equal or (action.event.remote and facts.is_disturbed(action.start, action.end, "producer")):
        yield "Duplicate"  # Limit: lost replies.
    if not any(each.verdict == "SignalSent" and created_at <= each.start for each in equal):
        yield "SignalSent"


def limits_are_reported_truthfully(facts: Facts) -> Iterator[str]:
    """The listed rules of tasks are those in effect, and a blocked job names what holds it back."""
    for snapshot in facts.snapshots:
        time = snapshot.start
        settings = [setting for setting in facts.settings if setting.task]
        expected = {
            (each.queue, each.task, each.name): int(each.value.partition("/")[0]) if each.name == "rate" else each.value
            for each in settings
            if each.start <= time < each.end
        }
        is_changing = any(time in (setting.start, setting.end) for setting in settings)
        if snapshot.task_rules != expected and not is_changing:
            yield f"the rules at {time:.3f} are {snapshot.task_rules} instead of {expected}"
        for job_id, blocker in snapshot.blockers.items():
            job = facts.jobs.get(job_id)
            if job and (blocker is None or not _is_true(facts, snapshot, job, blocker)):
                yield f"{job} is said to be blocked by {blocker} at {time:.3f}"


def _is_true(facts: Facts, snapshot: Snapshot, job: Job, blocker: Blocker) -> bool:
    time, listed = snapshot.start, snapshot.jobs[job.id]
    head = snapshot.jobs.get(blocker.head or "")
    if head is listed or blocker.is_head_dead != (head is not None and head.state == "dead"):
        return False
    runs = [run for run in facts.runs if run.start < time and facts.kept_lease(run)]
    if not blocker.is_declared:
        rules = [each for each in facts.settings if each.task and each.covers(listed.queue, None, listed.task)]
        if any(time in (each.start, each.end) for each in rules):  # The order within one instant is not recorded.
            return True
        rules = [each for each in rules if each.start < time < each.end]
        since, shard = max((each.start for each in rules), default=0), job.stays[-1].shard
        claims = [stay for stay in facts.claims if stay.shard == shard and since < stay.start]  # Limit: claimed jobs.
        runs = [
            run for run in runs if facts.enqueues[run.number].call.task == listed.task and run.queue == listed.queue
        ]
        rule = {
            each.name: each.value // facts.shares(each) if each.name == "concurrency" else each.value for each in rules
        }
        return _describes(facts, blocker, rule, [run for run in runs if facts.claim_of(run) in claims], time)
    if not (limit := facts.sole_limit(job, job.origin.start, time)):
        return True
    runs = [run for run in runs if facts.sole_limit(facts.jobs[run.job_id], facts.claimed_at(run), time)]
    # A debounced job can still be at the gate of its former arguments.
    return any(
        _describes(facts, blocker, limit, [run for run in runs if facts.gate(run.number, run.lane) == gate], time)
        for gate in {facts.gate(call.call.number, listed.lane) for call in facts.possible_calls(job)}
    )


def _describes(facts: Facts, blocker: Blocker, limit: Options, runs: list[Run], time: float) -> bool:
    running = [run.job_id for run in runs if time < run.end]
    if ("rate" not in limit and blocker.opens_at is not None) or blocker.quota not in (None, *quotas(limit)):
        return False
    per_second, burst = parse_rate(limit["rate"]) if "rate" in limit else (inf, inf)
    is_spent = sum(time < facts.claimed_at(run) + 1 / per_second - TICK for run in runs) >= burst
    if is_spent and (blocker.opens_at or 0) < time:
        return False
    if "ordered" in limit:
        return not running or ([blocker.head] == running and blocker.concurrency is None)
    is_full = len(running) >= limit.get("concurrency", inf)
    return blocker.head is None and (
        blocker.concurrency == limit.get("concurrency") or not (is_full or blocker.concurrency)
    )
