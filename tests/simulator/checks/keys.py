"""The promises about the pause of one key of a limit."""

from collections.abc import Iterator
from functools import lru_cache
from itertools import combinations, pairwise
from math import inf
from typing import NamedTuple

from tests.simulator.checks.facts import RESCHEDULES, SWEEP, TICK, Facts, limit_key, overlaps
from tests.simulator.checks.periods import Period, within
from tests.simulator.history import Action, Run, Stay
from tests.simulator.plan import KEY_LIMITED, PAUSE, PAUSE_KEY, RESUME_KEY, Call

Gate = tuple[object, ...]


class _Pause(NamedTuple):
    """`is_certain` is false if the job that has asked for the pause may not have been entitled to it."""

    start: float
    end: float
    is_certain: bool


class Key:
    """The runs and pauses of one key in one queue. A *probe* is a job that tries first after a pause."""

    def __init__(self, facts: Facts, queue: str, gate: Gate) -> None:
        self._facts, self._gate = facts, gate
        self.claims = {
            run: claim
            for run in facts.runs
            if run.queue == queue and _gate_of_run(facts, run) == gate and (claim := facts.claim_of(run))
        }
        actions = [each for each in facts.actions if each.event.queue == queue and _gate_of_action(facts, each) == gate]
        self._resumes = [each.start for each in actions if each.event.do == RESUME_KEY]
        self.pauses: list[_Pause] = []
        for action in (each for each in actions if each.event.do == PAUSE_KEY):
            self._add_pause(action.start, action.event.seconds or inf, is_certain=True)
        for run, claim in sorted(self.claims.items(), key=lambda pair: pair[1].end):
            if run.outcome == KEY_LIMITED:
                self._add_pause_of(run, claim)

    @staticmethod
    @lru_cache(maxsize=1)
    def all(facts: Facts) -> dict[tuple[str, Gate], "Key"]:
        """Return the keys for which a task or an operator has asked for a pause, by their queue and gate."""
        places = [(run.queue, _gate_of_run(facts, run)) for run in facts.runs if run.outcome == KEY_LIMITED]
        places += [(action.event.queue, _gate_of_action(facts, action)) for action in facts.actions]
        return {(queue, gate): Key(facts, queue, gate) for queue, gate in dict.fromkeys(places) if gate}

    def __str__(self) -> str:
        return f"the key {self._gate}"

    def is_bound(self, run: Run) -> bool:
        """Return whether a run had the limit of its call, which has chosen its shard. Limit: changed rules."""
        return self._facts.gate(run.number, run.lane) == self._gate

    def probes(self, pause: _Pause) -> list[Run]:
        """Return the runs that have certainly started between a pause and the next success or pause."""
        successes = [
            run.end
            for run, claim in self.claims.items()
            if run.start > pause.end - TICK and claim.ended_by.startswith(("complete", "suspend", "delay"))
            if run.outcome in ("success", "suspended", "interrupted")
        ]
        end = min([inf, *successes, *(each.start for each in self.pauses if each.start > pause.start)])
        runs = [run for run, claim in self.claims.items() if pause.start < claim.start and run.start < end]
        return [run for run in runs if pause.is_certain and self.is_bound(run) and self._facts.kept_lease(run)]

    def closed(self, claims: list[Stay]) -> Iterator[Period]:
        """Yield when the key may have been paused, or one of these claims may have been its probe."""
        for pause in self.pauses:
            # A resume takes effect at once. Limit: periodic checks.
            yield pause.start, pause.end + SWEEP * (pause.end not in self._resumes)
            probes = [(claim.start, claim.end) for claim in claims if claim.ended_by != "block"]
            yield from within(pause.end, self._reopened_by(pause), probes)

    def _reopened_by(self, pause: _Pause) -> float:
        """Return when a probe had succeeded on a worker that could report the success. Limit: worker faults."""
        facts = self._facts
        ends = [
            claim.end
            for run, claim in self.claims.items()
            if claim.start > pause.start and run.start > pause.end - TICK and facts.verdict(run) == "completed"
            if facts.is_undisturbed(run) and facts.is_acknowledged(run)
        ]
        return min(ends, default=inf)

    def _add_pause_of(self, run: Run, claim: Stay) -> None:
        """A job that has used up its pauses, and so waits alone, only pauses the key if it is the probe."""
        facts = self._facts
        is_stored = claim.ended_by == "block_and_pause"
        if not is_stored and (facts.allowed_verdicts(run) != {"wait"} or not facts.due_after(run)):
            return
        earlier = [pause for pause in self.pauses if pause.start < claim.end]
        is_probe = bool(earlier) and run in self.probes(max(earlier)) and max(earlier).start < claim.start
        if facts.lone_wait(run) is None or is_probe:
            self._add_pause(claim.end, PAUSE, is_certain=self.is_bound(run))
        elif any(run.start < self._reopened_by(pause) for pause in earlier):
            self._add_pause(claim.end, PAUSE, is_certain=False)

    def _add_pause(self, start: float, seconds: float, *, is_certain: bool) -> None:
        end = min([start + seconds, *(time for time in self._resumes if time > start)])
        self.pauses.append(_Pause(start, end, is_certain))


def _gate_of_run(facts: Facts, run: Run) -> Gate | None:
    limit = run.declared.get("limit")
    return limit_key(limit, facts.enqueues[run.number].call, run.lane) if limit else None


def _gate_of_action(facts: Facts, action: Action) -> Gate | None:
    """The operator's application has the tasks of the first release."""
    event = action.event
    if event.do not in (PAUSE_KEY, RESUME_KEY) or event.task is None or action.verdict == "refused":
        return None
    call = Call(0, event.task, event.options.get("key", 0))
    return limit_key(facts.plan.tasks[event.task].get("limit", {}), call, event.lane or None)


def paused_keys_do_not_start(facts: Facts) -> Iterator[str]:
    """No job of a key is claimed and started during a pause. Limit: claimed jobs."""
    for key in Key.all(facts).values():
        for pause in (each for each in key.pauses if each.is_certain):
            for run, claim in key.claims.items():
                if pause.start < claim.start and run.start < pause.end - TICK and key.is_bound(run):
                    yield f"job #{run.number} started at {run.start:.3f}, during {pause} of {key}"


def one_job_tries_after_a_pause(facts: Facts) -> Iterator[str]:
    """After a pause, the jobs of a key start one at a time until one succeeds."""
    for key in Key.all(facts).values():
        for pause in key.pauses:
            for first, second in combinations(key.probes(pause), 2):
                if second.start < first.end:
                    yield f"jobs #{first.number} and #{second.number} both ran at {second.start:.3f}, to try {key}"


def another_job_tries_after_max_pauses(facts: Facts) -> Iterator[str]:
    """A job that has used up its pauses does not try twice in a row while another job of its key could."""
    for key in Key.all(facts).values():
        for (run, claim), (following, _) in pairwise(key.claims.items()):
            period = claim.end, following.start
            if run.outcome != KEY_LIMITED or run.job_id != following.job_id or facts.lone_wait(run) is None:
                continue
            is_delayed = any(each.start < following.start and claim.end < each.end for each in facts.settings)
            is_delayed |= sum(each.start < following.start and claim.end < each.end for each in key.pauses) != 1
            if is_delayed or facts.is_disturbed(*period) or facts.jobs[run.job_id].underwent(RESCHEDULES, *period):
                continue
            for job in {facts.jobs[each.job_id] for each in key.claims}:
                stay = job.stay_at(claim.end)
                if stay and stay.state == "blocked" and stay.lane == run.lane and overlaps(stay, period[1], inf):
                    yield f"job #{run.number} tried {key} again at {following.start:.3f}, ahead of {job}"
