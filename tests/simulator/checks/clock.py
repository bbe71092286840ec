"""What holds when the server's clock jumps. All times are those of the clients' clocks, which do not jump."""

from collections.abc import Iterator
from itertools import pairwise
from math import inf

from tests.simulator.checks.facts import TRANSIT, Facts
from tests.simulator.history import ClockTrial
from tests.simulator.plan import JUMP_PERIOD

_PERIODS = {"cron": 60} | dict.fromkeys(
    (
        *("interval", "queue rate", "lane rate", "task rate", "shared rate", "quota", "queue pause", "lane pause"),
        *("key pause", "retry", "delay", "sleep", "unique", "election"),
    ),
    JUMP_PERIOD,
)
_SWEEP = 10
_TAKEOVER = 22
"""Another worker shortens the term of a dead leader, waits for its end, and asks again."""
_POLL = 10
_RECOVERY = 40
"""One lease plus ten seconds."""


def work_continues_after_a_clock_jump(facts: Facts) -> Iterator[str]:
    for trial in facts.history.all(ClockTrial):
        jump = trial.jump
        is_brief = 0 < jump.lasts < _SWEEP  # Then only the periodic scan may find its traces.
        noticed_at = trial.start + _SWEEP * (4 if is_brief else 1) + _TAKEOVER * jump.kills
        for fault in jump.faults:  # Limit: worker faults.
            noticed_at = max(noticed_at, trial.start - jump.lasts + fault.at + fault.seconds + _RECOVERY)
        for activity, period in _PERIODS.items():
            times = [time for time in trial.times.get(activity, ()) if time > noticed_at]
            delay = _POLL + _SWEEP * (activity == "key pause")  # A sweep ends such a pause. Limit: periodic checks.
            if any(b - a > period + delay for a, b in pairwise([noticed_at, *times, trial.end])):
                yield f"the {activity} stalled after {jump}: it ran at {trial.times.get(activity)}"
            if len(times) > (trial.end - noticed_at) / period + 2:
                yield f"the {activity} ran too often after {jump}: at {times}"
        runs = len(trial.times.get("lease", ()))
        if not 0 <= runs - 1 - trial.lost_runs <= _has_raced_with_a_reap(trial):
            yield f"a job that was running during {jump} started {runs} times"
        if "date" in trial.times:
            yield f"a job ran before its date after {jump}"
        if not trial.has_records:
            yield f"a dead job or a workflow was purged because of {jump}"
        if not is_brief and "clock_jumped" not in trial.findings:
            yield f"{jump} was not reported"


def _has_raced_with_a_reap(trial: ClockTrial) -> bool:
    """Return whether a worker reaped without being able to know that the clock had gone ahead. Limit: races."""
    jump = trial.jump
    if jump.seconds < 0 and not jump.lasts:
        return False
    ahead_at = trial.start - jump.lasts if jump.seconds > 0 else trial.start
    for first_checked_at, checked_at, reaped_at in trial.reaps:
        jumped_after_check = checked_at <= ahead_at <= reaped_at < checked_at + TRANSIT
        started_after_jump = ahead_at <= first_checked_at <= reaped_at < ahead_at + _SWEEP
        if jumped_after_check or started_after_jump:
            return True
    return False


def ticks_keep_their_keys(facts: Facts) -> Iterator[str]:
    """Each tick has one key of its own. It only gets a second job if the clock passes it a second time."""
    for trial in facts.history.all(ClockTrial):
        jump = trial.jump
        start, end = _times_passed_twice(trial)
        firsts: dict[tuple[str, float], tuple[str, str]] = {}
        for schedule, tick, job_id, key in trial.ticks:
            first_id, first_key = firsts.setdefault((schedule, tick), (job_id, key))
            if key != first_key:
                yield f"tick {tick:.3f} of {schedule} had two idempotency keys after {jump}"
            if job_id != first_id and not start <= tick <= end:
                yield f"tick {tick:.3f} of {schedule} fired twice after {jump}"
        if len({key for _, key in firsts.values()}) < len(firsts):
            yield f"two ticks had the same idempotency key after {jump}"


def _times_passed_twice(trial: ClockTrial) -> tuple[float, float]:
    jump = trial.jump
    if jump.seconds > 0:
        return (trial.start, trial.end) if jump.lasts else (inf, inf)
    return trial.start - jump.lasts + jump.seconds, (trial.start if jump.lasts else trial.end) + jump.seconds
