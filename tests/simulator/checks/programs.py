"""The promises about durable programs. A model runs each program once, as if there were no faults and no replays."""

from collections import Counter
from collections.abc import Iterator
from math import inf

from tests.simulator.checks.facts import TICK, TRANSIT, Facts, Job
from tests.simulator.history import Action, Effect, Step
from tests.simulator.plan import LOOP_ITEMS, MAX_ATTEMPTS, PAUSE, SIGNAL_TIMEOUT, Statement

_ATTEMPTS = {"max_attempts": 2, "retry_on": 1, "never_retry": 1}
_PAUSES = {"sleep": PAUSE, "wait_for_signal": SIGNAL_TIMEOUT}
_CATCH_UP = 5.0
"""How long a branch waits for the others before it raises a handled error again, which may have been theirs."""


class _FailedError(Exception):
    pass


class _CancelledError(Exception):
    pass


class _Model:
    """Takes two things from the history: the values that choose branches, and how far a cancelled job had come.

    Attributes:
        calls: For each step that finishes, whether each call of its function succeeds. A wait has no calls.
        cleanups: The names of those that are in a clean-up block.
        branched: The names of those that are in a concurrent branch.
        cancelled: The steps at which the cancellation is raised.
        ending: "completed", "failed" or "cancelled".
    """

    def __init__(self, program: list[Statement], finished: dict[str, Step], *, is_cancelled: bool) -> None:
        self.calls: dict[str, list[bool]] = {}
        self.cleanups: set[str] = set()
        self.branched: set[str] = set()
        self.cancelled: set[str] = set()
        self.ending = "completed"
        self._finished = finished
        self._is_cancelled = is_cancelled
        try:
            self._run(program, "", None)
        except _FailedError:
            self.ending = "failed"
        except _CancelledError:
            self.ending = "cancelled"

    def _run(self, block: list[Statement], suffix: str, cleanup: str | None) -> None:
        for statement in block:
            name = statement.name + suffix
            match statement.do:
                case "if":
                    self._call(statement, name, cleanup)
                    is_odd = name in self._finished and self._finished[name].value % 2
                    self._run(statement.body if is_odd else statement.other, suffix, cleanup)
                case "loop":
                    for item in LOOP_ITEMS:
                        self._call(statement, name + item, cleanup)
                        self._run(statement.body, suffix + item, cleanup)
                case "gather" | "task_group":
                    self._fork(statement, suffix, cleanup)
                case "flaky":
                    self._call(statement, name, cleanup)
                    self._run(statement.other, suffix, "always")
                    raise _FailedError
                case "catch" | "compensate" | "finally":
                    self._guard(statement, suffix)
                case _:
                    self._call(statement, name, cleanup)

    def _fork(self, statement: Statement, suffix: str, cleanup: str | None) -> None:
        earlier = set(self.calls)
        try:
            try:
                self._run(statement.body, suffix, cleanup)
            finally:
                self._run(statement.other, suffix, cleanup)
        finally:
            self.branched |= self.calls.keys() - earlier

    def _guard(self, statement: Statement, suffix: str) -> None:
        try:
            self._run(statement.body, suffix, None)
        except _FailedError:
            self._run(statement.other, suffix, "after an error" if statement.do == "catch" else "always")
            if statement.do != "catch":
                raise
        except _CancelledError:
            if statement.do != "catch":
                self._run(statement.other, suffix, "always")
            raise
        else:
            if statement.do == "finally":
                self._run(statement.other, suffix, "always")

    def _call(self, statement: Statement, name: str, cleanup: str | None) -> None:
        may_be_cancelled = cleanup is None or (cleanup == "after an error" and statement.do in _PAUSES)
        if self._is_cancelled and may_be_cancelled and name not in self._finished:
            self.cancelled.add(name)
            raise _CancelledError
        if cleanup:
            self.cleanups.add(name)
        attempts = min([MAX_ATTEMPTS, *(_ATTEMPTS.get(option, MAX_ATTEMPTS) for option in statement.options)])
        is_wait = statement.do in (*_PAUSES, "wait_for")
        self.calls[name] = [] if is_wait else ([False] * statement.failures + [True])[:attempts]
        if statement.failures >= attempts:
            raise _FailedError


def _requests(job: Job, name: str) -> list[Action]:
    return [action for action in job.underwent([name]) if action.event.options.get("transaction") != "rollback"]


def _programs(facts: Facts) -> Iterator[tuple[Job, list[Step], list[Effect], _Model]]:
    """Yield each job that has begun its program, unless too many crashes have ended it."""
    for job in facts.jobs.values():
        listed = facts.snapshots[-1].jobs.get(job.id)
        has_crashed = len(facts.faults) > 1 and any("lease" in seen.error for _, seen in job.sightings if listed)
        if job.origin.call.program and job.runs and not has_crashed and not facts.may_be_resent(job):
            visits = [step for run in job.runs for step in facts.steps[run.serial]]
            serials = {run.serial for run in job.runs}
            effects = [effect for effect in facts.history.all(Effect) if effect.serial in serials]
            finished = {step.name: step for step in visits if step.end < inf}
            model = _Model(job.origin.call.program, finished, is_cancelled=bool(_requests(job, "jobs.cancel")))
            yield job, visits, effects, model


def programs_have_the_same_effects_under_faults(facts: Facts) -> Iterator[str]:
    """A program makes the calls of a run without faults and ends like it. Only a call that a fault hits may repeat."""
    for job, visits, effects, model in _programs(facts):
        finished = {step.name for step in visits if step.end < inf}
        begun = {each.name for each in effects if each.succeeds or each.name not in model.cancelled}
        if unexpected := (finished ^ model.calls.keys()) | begun - finished:
            yield f"{job} differs from a run without faults in {sorted(unexpected)}"
        for name, expected in model.calls.items():
            calls = [effect for effect in effects if effect.name == name]
            undisturbed = [each for each in calls if not facts.fault_kinds(facts.runs[each.serial - 1])]
            least, most = (Counter(each.succeeds for each in group) for group in (undisturbed, calls))
            if not least <= Counter(expected) <= most:
                yield f"{name} of {job} had the calls {[each.succeeds for each in calls]} instead of {expected}"
            ends = [step for step in visits if step.name == name and step.end < inf]
            healthy = [each for each in calls if facts.kept_lease(facts.runs[each.serial - 1])]
            if len({step.value for step in ends}) > 1 or any(
                each.start > step.end for each in healthy for step in ends
            ):
                yield f"{name} of {job} was repeated after it had finished"
        errors = [seen.error for _, seen in job.sightings if seen.state == "dead"]
        ending = "completed" if not errors else "cancelled" if errors[-1].startswith("cancelled") else "failed"
        if finished and ending != model.ending:
            yield f"{job} has {ending} instead of {model.ending}: {errors[-1:]}"


def programs_react_in_time(facts: Facts) -> Iterator[str]:
    """Each wait ends when it is due or at a committed signal, and only clean-up steps follow a cancellation."""
    for job, visits, effects, model in _programs(facts):
        sent = Counter(action.event.options.get("value", 1) for action in _requests(job, "jobs.signal"))
        received = {step.name: step.value for step in visits if step.kind == "wait_for_signal" and step.value}
        if not Counter(received.values()) <= sent:
            yield f"{job} has received {received}, and was sent {sent}"
        cancelled_at = min((action.end for action in _requests(job, "jobs.cancel")), default=inf)
        is_calm = not facts.faults and len(facts.jobs) == 1
        for effect in effects if is_calm else ():
            if effect.start > cancelled_at + TRANSIT and effect.name not in model.cleanups:
                yield f"{effect.name} of {job} started after its cancellation"
        for name, kind in {step.name: step.kind for step in visits if step.kind in _PAUSES and step.end < inf}.items():
            due = min(step.start for step in visits if step.name == name) + _PAUSES[kind]
            end = min(step.end for step in visits if step.name == name)
            if end < due - TICK and name not in received:
                yield f"{name} of {job} ended early"
            replayed = {step.name for step in visits if step.kind == "flaky" and step.end < end} & model.branched
            if is_calm and end > due + PAUSE + _CATCH_UP * len(replayed) and cancelled_at > end:
                yield f"{name} of {job} was due at {due:.3f}, and ended at {end:.3f}"
