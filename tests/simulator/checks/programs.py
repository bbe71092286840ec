"""The promises about durable programs. A model runs each program once, as if there were no faults and no replays."""

import re
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise, permutations
from math import inf

from tests.simulator.checks.facts import TICK, TRANSIT, Facts, Job
from tests.simulator.history import Action, Effect
from tests.simulator.plan import ALWAYS, LOOP_ITEMS, MAX_CRASHES, PAUSE, SHUTDOWN_TIMEOUT, SIGNAL_TIMEOUT, Statement

_ATTEMPTS = {"max_attempts": 2, "retry_on": 1, "never_retry": 1}
_PAUSES = {"sleep": PAUSE, "wait_for_signal": SIGNAL_TIMEOUT}
_WAITS = (*_PAUSES, "wait_for")
_INCOMPLETE, _ORIGINAL = "undo incomplete: ", "Original error: "


class _StepError(Exception):
    """The final failure of a step, which a program can catch."""


class _FinalError(Exception):
    """Any other reason for a job to fail for good."""


class _Model:
    """Runs a program to its end. It takes only the results that choose branches from the history.

    Attributes:
        calls: For each step that is reached, whether each call of its function succeeds. A wait has no calls.
        undos: The same for the undo of each step that has one.
        irreversible: The steps with that option.
        racing: The steps that an error in a concurrent branch may cut off.
        causes: The statements whose error may end the job. If there are none, it completes.
    """

    def __init__(self, program: list[Statement], results: dict[str, int], max_attempts: int) -> None:
        self.calls: dict[str, list[bool]] = {}
        self.undos: dict[str, list[bool]] = {}
        self.irreversible: set[str] = set()
        self.racing: set[str] = set()
        self.causes: list[str] = []
        self._results = results
        self._max_attempts = max_attempts
        self._forks = self._plain_errors = 0
        try:
            self._run(program, "")
        except (_StepError, _FinalError) as error:
            self.causes = list(error.args)

    def _run(self, block: list[Statement], suffix: str) -> None:
        for statement in block:
            name = statement.name + suffix
            match statement.do:
                case "if":
                    self._call(statement, suffix)
                    self._run(statement.body if self._results.get(name, 0) % 2 else statement.other, suffix)
                case "loop":
                    for item in LOOP_ITEMS:
                        self._call(statement, suffix + item)
                        self._run(statement.body, suffix + item)
                case "call":
                    self._call(statement, suffix)
                    self._plain_errors += statement.plain_failures
                    if statement.plain_failures == ALWAYS:
                        raise _FinalError(name)
                case "fail":
                    raise _FinalError(name)
                case "gather" | "task_group":
                    self._fork(statement, suffix)
                case "catch" | "compensate" | "finally":
                    self._guard(statement, suffix)
                case _:
                    self._call(statement, suffix)

    def _fork(self, statement: Statement, suffix: str) -> None:
        earlier, plain_errors = set(self.calls), self._plain_errors
        causes: list[str] = []
        self._forks += 1
        for branch in (statement.body, statement.other):
            try:
                self._run(branch, suffix)
            except (_StepError, _FinalError) as error:
                causes += error.args
        self._forks -= 1
        if causes or self._plain_errors > plain_errors:
            self.racing |= self.calls.keys() - earlier
        if causes:
            raise _FinalError(*causes)

    def _guard(self, statement: Statement, suffix: str) -> None:
        try:
            self._run(statement.body, suffix)
        except _StepError:
            if statement.do != "finally":
                self._run(statement.other, suffix)
            if statement.do != "catch":
                raise
        finally:
            if statement.do == "finally":
                self._run(statement.other, suffix)

    def _call(self, statement: Statement, suffix: str) -> None:
        name, options = statement.name + suffix, statement.options
        if (statement.do in _WAITS and self._forks) or (suffix and {"undo", "irreversible"} & set(options)):
            raise _FinalError(name)  # It is refused.
        attempts = next((_ATTEMPTS[option] for option in options if option in _ATTEMPTS), self._max_attempts)
        self.calls[name] = [] if statement.do in _WAITS else _outcomes(statement.failures, attempts)
        if "undo" in options:
            self.undos[name] = _outcomes(statement.undo_failures, attempts)
        if "irreversible" in options:
            self.irreversible.add(name)
        if statement.failures >= attempts:
            raise _StepError(name)


def _outcomes(failures: int, attempts: int) -> list[bool]:
    return ([False] * failures + [True])[:attempts]


class _Program:
    """What was observed of a job that has begun its program.

    Attributes:
        finished: The steps and waits that have returned to the task, or raised their final error.
        ending: "completed", "failed" or "cancelled".
        cause: The first line of the error that has ended it, even if `is_incomplete` because undos are left.
    """

    def __init__(self, facts: Facts, job: Job) -> None:
        self.facts, self.job = facts, job
        serials = {run.serial for run in job.runs}
        self.visits = [step for run in job.runs for step in facts.steps[run.serial]]
        self.effects = [effect for effect in facts.history.all(Effect) if effect.serial in serials]
        self.finished = {step.name: step.value for step in self.visits if step.end < inf}
        results = {name: value for name, value in self.finished.items() if isinstance(value, int)}
        self.max_attempts = facts.max_attempts(job.runs[0])
        self.model = _Model(job.origin.call.program, results, self.max_attempts)
        errors = [
            details.error for _, each, listed, details in facts.inspections() if each is job and listed.state == "dead"
        ]
        self.error = (errors or [seen.error for _, seen in job.sightings if seen.state == "dead"] or [""])[-1] or ""
        self.is_incomplete = self.error.startswith(_INCOMPLETE)
        self.cause = (self.error.partition(_ORIGINAL)[2] if self.is_incomplete else self.error).partition("\n")[0]
        if self.error:
            self.ending = "cancelled" if self.cause.startswith("cancelled") else "failed"
        else:  # A cancellation deletes a job that has stored no step.
            is_deleted = any(action.verdict == "Cancelled" for action in self.requests("jobs.cancel"))
            has_returned = any(run.outcome == "success" for run in job.runs)
            self.ending = "completed" if has_returned and not is_deleted else "cancelled"

    def requests(self, name: str) -> list[Action]:
        return [each for each in self.job.underwent([name]) if each.event.options.get("transaction") != "rollback"]

    def cancellation(self) -> Action | None:
        """Return the first one that had reached the server when it returned. Limit: outbox."""
        for action in self.requests("jobs.cancel"):
            if "transaction" not in action.event.options or not self.facts.is_disturbed(0, action.end, "producer"):
                return action
        return None

    def calls(self, kind: str, name: str | None = None) -> list[Effect]:
        return [effect for effect in self.effects if effect.kind == kind and name in (None, effect.name)]

    def is_healthy(self, effect: Effect) -> bool:
        return self.facts.kept_lease(self.facts.runs[effect.serial - 1])

    def is_hit_by_fault(self, effect: Effect) -> bool:
        """Return whether a fault may have kept the outcome of a call from being stored."""
        run = self.facts.runs[effect.serial - 1]
        end = min(effect.end, effect.interrupted_at) + TRANSIT
        is_stopped = any(
            each.process == run.worker and each.stops_at + SHUTDOWN_TIMEOUT < end for each in self.facts.faults
        )
        is_lost = any(each.process == run.worker for each in self.facts.worker_faults(effect.start, end))
        return is_stopped or is_lost or not self.is_healthy(effect)

    def has_timed_out(self, effect: Effect) -> bool:
        run = self.facts.runs[effect.serial - 1]
        return run.start + self.facts.timeout(run) - TRANSIT <= min(effect.end, effect.interrupted_at) < inf

    def may_be_cut_off(self, effect: Effect) -> bool:
        """Return whether a call may not count. Limit: worker faults. Limit: interrupted steps."""
        is_racing = effect.kind == "step" and effect.name in self.model.racing
        is_cancelled = is_racing and effect.end + TRANSIT > self.facts.runs[effect.serial - 1].end
        return is_cancelled or self.is_hit_by_fault(effect) or self.has_timed_out(effect)

    def has_run_out_of_attempts(self) -> bool:
        """Return whether the job's error is a timeout, a crash or a passing error, and was allowed to be final."""
        facts, plain_errors = self.facts, [each.name for each in self.calls("plain") if not each.succeeds]
        timeouts = sum(run.end >= run.start + facts.timeout(run) - TRANSIT for run in self.job.runs)
        timeouts = timeouts or sum(map(self.has_timed_out, self.effects))  # A step can outlast the task's function.
        crashes = len(facts.worker_faults(0, inf))
        setbacks = crashes + len(plain_errors) + timeouts
        if "timed out" in self.cause:
            return timeouts > 0  # A step may have a single attempt.
        if "lease" in self.cause:
            return crashes >= MAX_CRASHES or (crashes > 0 and setbacks >= self.max_attempts)
        return self.is_caused_by(plain_errors) and setbacks >= self.max_attempts

    def is_caused_by(self, names: list[str]) -> bool:
        text = self.error if "ExceptionGroup" in self.cause else self.cause  # The traceback has the members.
        return not set(re.findall(r"\w+", text)).isdisjoint(names)

    def check_calls(self, calls: list[Effect], expected: list[bool], *, is_finished: bool) -> Iterator[str]:
        """Compare the calls of a function with the model's. Those that were cut off for a reason come on top."""
        counted = [each for each in calls if not self.may_be_cut_off(each)]
        least, most = (Counter(each.succeeds for each in group) for group in (counted, calls))
        is_complete = Counter(expected) <= most or not is_finished or any(map(self.has_timed_out, calls))
        if not (least <= Counter(expected) and is_complete):
            yield f"had the calls {[each.succeeds for each in calls]} instead of {expected}"

    def successes(self, name: str) -> list[Effect]:
        return [each for each in self.calls("step", name) if each.succeeds and each.end < inf]

    def is_done(self, name: str) -> bool | None:
        """Return whether a step's function has succeeded, or None if a call has met a timeout. Limit: races."""
        if isinstance(self.finished.get(name), int):
            return True
        return None if any(map(self.has_timed_out, self.calls("step", name))) else bool(self.successes(name))

    def finished_before(self, first: str, second: str) -> bool:
        """Return whether the result of one step was certainly stored before that of another."""
        ends = [step.end for step in self.visits if step.name == first]
        ends += [each.end + TRANSIT for each in self.successes(first) if not self.is_hit_by_fault(each)]
        return min(ends, default=inf) < min((each.end for each in self.successes(second)), default=-inf)


def _programs(facts: Facts) -> Iterator[_Program]:
    return (_Program(facts, job) for job in facts.jobs.values() if job.origin.call.program and job.runs)


def programs_have_the_same_effects_under_faults(facts: Facts) -> Iterator[str]:
    """A program makes the calls of a run without faults and ends like it. Only a call that a fault hits may repeat."""
    for program in _programs(facts):
        job, model, finished = program.job, program.model, program.finished
        is_cancelled = program.ending == "cancelled"
        is_cut_short = is_cancelled or program.has_run_out_of_attempts()
        unexpected = (finished.keys() | {each.name for each in program.calls("step")}) - model.calls.keys()
        missing = set() if is_cut_short else model.calls.keys() - finished.keys() - model.racing
        if unexpected or missing:
            yield f"{job} differs from a run without faults in {sorted(unexpected | missing)}"
        for name, expected in model.calls.items():
            calls = program.calls("step", name)
            for problem in program.check_calls(calls, expected, is_finished=name in finished):
                yield f"{name} of {job} {problem}"
            ends = [step for step in program.visits if step.name == name and step.end < inf]
            is_repeated = any(each.start > step.end for each in filter(program.is_healthy, calls) for step in ends)
            if len({step.value for step in ends}) > 1 or is_repeated:
                yield f"{name} of {job} was repeated after it had finished"
            if any(second.start < _end(first) for first, second in pairwise(filter(program.is_healthy, calls))):
                yield f"{name} of {job} ran twice at once"
        if is_cancelled:
            is_expected = bool(program.requests("jobs.cancel"))
        else:
            is_expected = is_cut_short or (program.is_caused_by(model.causes) if model.causes else not program.error)
        if not is_expected:
            yield f"{job} has {program.ending} with {program.cause!r}, and the model with {model.causes}"


def undos_run_exactly_when_due(facts: Facts) -> Iterator[str]:
    """A job that fails or is cancelled undoes each finished step once, unless an irreversible one has followed."""
    for program in _programs(facts):
        job, model = program.job, program.model
        # Limit: incomplete undos.
        has_crashed = program.is_incomplete and "lease" in program.error.partition("\n")[0]
        has_crashed = has_crashed and len(facts.worker_faults(0, inf)) >= MAX_CRASHES
        undone = {each.name for each in program.calls("undo")}
        for name in sorted({*model.undos, *undone}):
            for problem in _check_undo(program, name, may_give_up=has_crashed):
                yield f"the undo of {name} of {job} {problem}"
        failed = undone - {each.name for each in program.calls("undo") if each.succeeds and each.end < inf}
        if bool(failed) != program.is_incomplete and not has_crashed:
            yield f"{job} has failed to undo {sorted(failed)}, and has the error {program.error!r}"
        for name in () if has_crashed else sorted({*model.undos, *model.irreversible}):
            for last in program.calls("step", name)[-1:]:
                if last.end == inf and program.is_healthy(last) and not program.has_timed_out(last):
                    yield f"{name} of {job} was interrupted, and never run to its end"


def _check_undo(program: _Program, name: str, *, may_give_up: bool) -> Iterator[str]:
    calls, expected, is_done = program.calls("undo", name), program.model.undos.get(name, []), program.is_done(name)
    pivots = {pivot: state for pivot in program.model.irreversible if (state := program.is_done(pivot)) is not False}
    is_kept = any(is_certain and program.finished_before(name, pivot) for pivot, is_certain in pivots.items())
    if calls and (program.ending == "completed" or is_kept or is_done is False):
        yield f"has run, although the job has {program.ending} after {sorted(pivots)}"
    is_due = program.ending != "completed" and is_done and all(program.finished_before(each, name) for each in pivots)
    if is_due and not (calls or may_give_up):
        yield f"has not run: {program.error!r}"
    yield from program.check_calls(calls, expected, is_finished=bool(calls) and not may_give_up)
    results = [program.finished[name]] if name in program.finished else [e.serial for e in program.successes(name)]
    if any(each.argument not in results for each in calls):
        yield "did not get the result of its step"


def undos_run_last_and_newest_first(facts: Facts) -> Iterator[str]:
    """An undo starts once the steps and the undos of newer steps have ended, and no step follows it."""
    for program in _programs(facts):
        undos, steps = (list(filter(program.is_healthy, program.calls(kind))) for kind in ("undo", "step"))
        for first, second in permutations(undos, 2):
            if program.finished_before(first.name, second.name) and first.start < _end(second):
                yield f"{first.name} of {program.job} was undone before {second.name}"
        for step in steps if undos else ():
            if undos[0].start < _end(step):
                yield f"{step.name} of {program.job} ran after the undo of {undos[0].name} had begun"


def _end(effect: Effect) -> float:
    return end if (end := min(effect.end, effect.interrupted_at)) < inf else effect.start


def cancelled_programs_start_no_new_work(facts: Facts) -> Iterator[str]:
    """After a cancellation, a program only runs to reach its undos, and to finish a step that it may have to undo."""
    for program in _programs(facts):
        job, model, cancellation = program.job, program.model, program.cancellation()
        if cancellation is None:
            continue
        declared, time = {*model.undos, *model.irreversible}, cancellation.end
        for run in filter(facts.kept_lease, job.runs):
            effects = [each for each in program.effects if each.serial == run.serial]
            if run.start <= time + TRANSIT * _may_be_claimed(program, cancellation):
                if facts.is_disturbed(time, time + TRANSIT, run.worker):
                    continue  # Limit: worker faults.
                # Limit: races. Limit: cancelled steps.
                effects = [each for each in effects if each.start > time + TRANSIT and each.kind != "plain"]
            elif not any(step.name in declared and step.start < run.start for step in program.visits):
                yield f"{job} was called at {run.start:.3f}, although it was cancelled with nothing to undo"
            elif run.outcome == "success":
                yield f"{job} has completed in a run that started after its cancellation"
            for effect in effects:
                if not _may_follow_cancellation(program, effect, declared):
                    yield f"the {effect.kind} call {effect.name} of {job} started after its cancellation"


def _may_be_claimed(program: _Program, cancellation: Action) -> bool:
    """Return whether a run may have been about to start. Limit: claimed jobs."""
    listed = cancellation.before.get(program.job.id)
    is_running = any(run.start < cancellation.start <= run.end for run in program.job.runs)
    return cancellation.start < cancellation.end or (listed is not None and listed.state == "active" and not is_running)


def _may_follow_cancellation(program: _Program, effect: Effect, declared: set[str]) -> bool:
    if effect.kind == "undo":
        return True
    if effect.kind == "plain":  # A replay passes it on the way to a later step, or beside one in another branch.
        reached = {step.name for step in program.visits if step.start < effect.start} & declared
        passed = {step.name for step in program.facts.steps[effect.serial] if step.end <= effect.start}
        return bool(effect.branch or reached - passed)
    earlier = [each for each in program.calls("step", effect.name) if each.start < effect.start]
    was_interrupted = any(each.end == inf or program.may_be_cut_off(each) for each in earlier)
    visits = [step for step in program.visits if step.name == effect.name and step.serial < effect.serial]
    # Its branch or its worker may also have been stopped between recording the start and making the call.
    runs = [program.facts.runs[step.serial - 1] for step in visits]
    is_racing = effect.name in program.model.racing
    was_announced = any(is_racing or program.facts.fault_kinds(run) or run.outcome == "interrupted" for run in runs)
    return effect.name in declared and (was_interrupted or was_announced)


def programs_react_in_time(facts: Facts) -> Iterator[str]:
    """Each wait ends when it is due or at a committed signal."""
    for program in _programs(facts):
        job, visits = program.job, program.visits
        sent = Counter(action.event.options.get("value", 1) for action in program.requests("jobs.signal"))
        received = {step.name: step.value for step in visits if step.kind == "wait_for_signal" and step.value}
        if not Counter(received.values()) <= sent:
            yield f"{job} has received {received}, and was sent {sent}"
        for name, kind in {step.name: step.kind for step in visits if step.kind in _PAUSES and step.end < inf}.items():
            starts = [step.start for step in visits if step.name == name]
            end = min(step.end for step in visits if step.name == name)
            if end < starts[0] + _PAUSES[kind] - TICK and name not in received:
                yield f"{name} of {job} ended early"
            # A visit from a `finally` block may not have begun the wait, but the last one before its end has.
            due = max(start for start in starts[: max(1, sum(start <= end for start in starts) - 1)]) + _PAUSES[kind]
            is_held_up = facts.is_disturbed(0, end) or any(
                run.job_id != job.id and run.end > due and "limit" in run.declared for run in facts.runs
            )
            if end > due + PAUSE and not is_held_up:
                yield f"{name} of {job} was due at {due:.3f}, and ended at {end:.3f}"
