"""The promises about durable programs. A model runs each program once, as if there were no faults and no replays."""

import re
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise, permutations
from math import inf

from tests.simulator.checks.facts import CANCELS, RECONNECT, REVIVALS, TICK, TRANSIT, Facts, Job
from tests.simulator.history import Effect, Run, Stay, Step
from tests.simulator.plan import ALWAYS, LOOP_ITEMS, MAX_CRASHES, PAUSE, SIGNAL_TIMEOUT, SYNC, Statement

_ATTEMPTS = {"max_attempts": 2, "retry_on": 1, "never_retry": 1}
_PAUSES = {"sleep": PAUSE, "wait_for_signal": SIGNAL_TIMEOUT}
_MAX_BACKOFF = 1.5
_WAITS = (*_PAUSES, "wait_for")
_INCOMPLETE, _ORIGINAL = "undo incomplete: ", "Original error: "
_CONNECTION_ERROR = re.compile(r"echomq\.[\w.]+\.(OutcomeUnknown|Disconnected|ConnectTimeout|Server)Error: ")


class _StepError(Exception):
    """The final failure of a step, which a program can catch."""


class _FinalError(Exception):
    """Any other reason for a job to fail for good."""


class _Model:
    """Runs a program to its end. It takes only the results that choose branches from the history.

    After a retry it is also given the `outcomes` of the calls that have failed or finished before, by kind and name.
    A copy is given the steps and loops that it has `kept`, and passes those.

    Attributes:
        calls: For each step that is reached, whether each call of its function succeeds. A wait has no calls.
        undos: The same for the undo of each step that has one.
        irreversible: The steps with that option.
        attempts: How many calls each step may have.
        racing: The steps beside which a concurrent branch raises, by the kind of the fork.
        optional: The steps that may never finish, because a final error can come first.
        handled: The steps whose failure a `catch` has ended.
        causes: The statements whose error may end the job. If there are none, it completes.
    """

    def __init__(
        self,
        program: list[Statement],
        results: dict[str, int],
        max_attempts: int,
        outcomes: dict[tuple[str, str], bool],
        kept: set[str],
    ) -> None:
        self.calls: dict[str, list[bool]] = {}
        self.undos: dict[str, list[bool]] = {}
        self.irreversible: set[str] = set()
        self.attempts: dict[str, int] = {}
        self.racing: dict[str, set[str]] = {"gather": set(), "task_group": set()}
        self.optional: set[str] = set()
        self.handled: set[str] = set()
        self.causes: list[str] = []
        self._results = results
        self._outcomes = outcomes
        self._kept = kept
        self._has_undos = False
        self._max_attempts = max_attempts
        self._forks = self._open_items = self._plain_errors = 0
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
                    self._loop(statement, suffix)
                case "call":
                    self._call(statement, suffix)
                    self._plain_errors += statement.plain_failures
                    if statement.plain_failures == ALWAYS and ("plain", name) not in self._outcomes:
                        raise _FinalError(name)
                case "fail":
                    raise _FinalError(name)
                case "gather" | "task_group":
                    self._fork(statement, suffix)
                case "catch" | "compensate" | "finally":
                    self._guard(statement, suffix)
                case _:
                    self._call(statement, suffix)

    def _loop(self, statement: Statement, suffix: str) -> None:
        if self._forks and self._has_undos:
            raise _FinalError(statement.name + suffix)  # It is refused.
        for item in () if statement.name + suffix in self._kept else LOOP_ITEMS:
            outer, self._open_items = self._open_items, self._open_items + 1
            self._call(statement, suffix + item)
            self._run(statement.body, suffix + item)
            self._open_items = outer  # An error leaves it open.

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
            self.racing[statement.do] |= self.calls.keys() - earlier
        if causes:
            self.optional |= self.calls.keys() - earlier
            raise _FinalError(*causes)

    def _guard(self, statement: Statement, suffix: str) -> None:
        earlier, plain_errors = set(self.calls), self._plain_errors
        try:
            self._run(statement.body, suffix)
        except _StepError as error:
            if statement.do != "finally":
                self._run(statement.other, suffix)
            if statement.do != "catch":
                raise
            self.handled.update(error.args)
        finally:
            if statement.do == "finally":
                body = self.calls.keys() - earlier
                self._run_finally(statement.other, suffix, body if self._plain_errors > plain_errors else set())

    def _run_finally(self, block: list[Statement], suffix: str, interrupted: set[str]) -> None:
        try:
            self._run(block, suffix)
        except _StepError:  # This replaces a passing error, so the body does not run again.
            self.optional |= interrupted
            raise

    def _call(self, statement: Statement, suffix: str) -> None:
        name, options = statement.name + suffix, statement.options
        if (statement.do in _WAITS and self._forks) or (self._open_items and {"undo", "irreversible"} & set(options)):
            raise _FinalError(name)  # It is refused.
        self._has_undos |= "undo" in options
        if name in self._kept:
            return
        attempts = next((_ATTEMPTS[option] for option in options if option in _ATTEMPTS), self._max_attempts)
        failures, undo_failures = (
            {None: planned, True: 0, False: ALWAYS}[self._outcomes.get((kind, name))]
            for kind, planned in (("step", statement.failures), ("undo", statement.undo_failures))
        )
        self.attempts[name] = attempts
        self.calls[name] = [] if statement.do in _WAITS else _outcomes(failures, attempts)
        if "undo" in options:
            self.undos[name] = _outcomes(undo_failures, attempts)
        if "irreversible" in options:
            self.irreversible.add(name)
        if failures >= attempts:
            raise _StepError(name)


def _outcomes(failures: int, attempts: int) -> list[bool]:
    return ([False] * failures + [True])[:attempts]


class _Program:
    """What was observed of a job that has begun its program, from its start or a retry until its next end.

    Attributes:
        previous: The same for the time before that retry.
        visits: Those of the whole job so far, like `all_effects`.
        finished: The steps and waits that have returned to the task, or raised their final error.
        ending: "completed", "failed", "cancelled", "superseded", or "resumed" if a retry has overtaken a cancellation.
        error: Empty unless it was listed as dead, which a workflow's pending retry can prevent.
        cause: The first line of the error that has ended it, even if `is_incomplete` because undos are left.
    """

    def __init__(self, facts: Facts, job: Job, stays: list[Stay], previous: "_Program | None") -> None:
        self.facts, self.job, self.stays, self.previous = facts, job, stays, previous
        self.runs = [run for run in job.runs if facts.claim_of(run) in stays]
        serials = {run.serial for run in self.runs}
        self.effects = [effect for effect in facts.history.all(Effect) if effect.serial in serials]
        self.all_effects: list[Effect] = (previous.all_effects if previous else []) + self.effects
        visits = [step for run in self.runs for step in facts.steps[run.serial]]
        self.visits: list[Step] = (previous.visits if previous else []) + visits
        self.returns = [step for step in visits if step.end < inf]
        self.finished = {step.name: step.value for step in self.visits if step.end < inf}
        self.max_attempts = facts.max_attempts(job.runs[0])
        self.model = self._create_model()
        self.error = self._find_error()
        self.is_incomplete = stays[-1].state == "dead" and stays[-1].has_undos
        self.cause = (self.error.partition(_ORIGINAL)[2] or self.error).partition("\n")[0]
        self.only_undoes: bool = previous is not None and previous.is_incomplete
        self.cancelled_at = min(stay.cancelled_at for stay in stays)
        self.ending = self._find_ending()

    def _create_model(self) -> _Model:
        died_at = max(
            (s.start for s in self.job.stays if s.state == "dead" and s.end <= self.stays[0].start), default=0
        )
        effects = [each for run in self.job.runs for each in self.facts.effects[run.serial]]
        outcomes = {(each.kind, each.name): True for each in effects if not each.succeeds and each.start < died_at}
        returned = {step.name for step in self.returns}
        for name, value in list(self.finished.items()) if self.previous else ():
            if not self.calls("step", name):  # `retries_continue_programs` knows which failures have to stand.
                outcomes["step", name] = value != "failed"
            elif name not in returned:
                del self.finished[name]
        for name in self.job.kept.keys() - self.job.kept_results:
            if not self.calls("step", name, ever=True):  # It stands until a retry of the copy calls it again.
                outcomes["step", name] = False
        values = {step.name: step.value for step in self.job.replays if step.end < inf} | self.finished
        results = {name: value for name, value in values.items() if isinstance(value, int)}
        program = self.facts.enqueues[self.job.runs[-1].number].call.program
        return _Model(program, results, self.max_attempts, outcomes, self.job.kept_results)

    def _find_error(self) -> str:
        last = self.stays[-1]
        seen = [(time, listed, listed.error) for time, listed in self.job.sightings]
        for time, life, listed, details in self.facts.inspections():
            if life.id == self.job.id:
                seen.append((time, listed, details.error or ""))
        errors = [error for time, listed, error in seen if listed.state == "dead" and last.start <= time <= last.end]
        return max(errors, key=len, default="")

    def _find_ending(self) -> str:
        last = self.stays[-1]
        if last.state == "dead":
            is_cancelled = self.cause.startswith("cancelled") if self.error else self.cancelled_at < inf
            return "cancelled" if is_cancelled else "failed"
        if last.ended_by.startswith("complete"):
            return "completed"
        # A cancellation deletes a job that has stored no step.
        return {"retry": "resumed", "promote": "superseded"}.get(last.ended_by, "cancelled")

    def calls(self, kind: str, name: str | None = None, *, ever: bool = False) -> list[Effect]:
        effects = self.all_effects if ever else self.effects
        return [effect for effect in effects if effect.kind == kind and name in (None, effect.name)]

    def is_healthy(self, effect: Effect) -> bool:
        return self.facts.kept_lease(self.facts.runs[effect.serial - 1])

    def is_hit_by_fault(self, effect: Effect) -> bool:
        """Return whether a crash, a lost lease or a shutdown may have kept the outcome of a call from being stored."""
        facts, run = self.facts, self.facts.runs[effect.serial - 1]
        end = min(effect.end, effect.interrupted_at) + TRANSIT
        is_lost = any(each.process == run.worker for each in facts.worker_faults(facts.claimed_at(run), end))
        # A short fault only delays the write, perhaps until the attempt is stopped.
        is_stopped = facts.has_outlasted_timeout(run) or facts.shutdown_deadline(run) < run.end
        return facts.shutdown_deadline(run) < end or (is_lost and (is_stopped or not facts.is_acknowledged(run)))

    def has_timed_out(self, effect: Effect) -> bool:
        run = self.facts.runs[effect.serial - 1]
        return run.start + self.facts.timeout(run) - TICK <= min(effect.end, effect.interrupted_at) < inf

    def may_lose_race(self, name: str, run: Run) -> bool:
        """Return whether a `TaskGroup` may have cancelled a step. Threads and `gather` let it finish."""
        if self.previous and run not in self.runs:
            return self.previous.may_lose_race(name, run)
        return name in self.model.racing["task_group"] and SYNC not in run.declared and not run.is_undoing

    def may_be_cut_off(self, effect: Effect) -> bool:
        """Return whether a call may not count. Limit: worker faults. Limit: interrupted steps."""
        run = self.facts.runs[effect.serial - 1]
        is_cancelled = self.may_lose_race(effect.name, run) and effect.end + TRANSIT > run.end
        if effect.succeeds and effect.end < inf and self.facts.stores_successes(run):
            return False
        return is_cancelled or self.is_hit_by_fault(effect) or self.has_timed_out(effect)

    @property
    def crashes(self) -> int:
        return sum(stay.ended_by == "reap" for stay in self.stays)

    @property
    def steps_with_one_call(self) -> set[str]:
        """The steps that the undos depend on, and that only a manual retry may call again."""
        names = {*self.model.undos, *self.model.irreversible}
        return {name for name in names if self.max_attempts == self.model.attempts[name] == 1}

    def has_run_out_of_attempts(self) -> bool:
        """Return whether the job's error is a timeout, a stop, a crash or a passing error, and may be final."""
        plain_errors = [each.name for each in self.calls("plain") if not each.succeeds]
        timeouts = sum(map(self.facts.has_outlasted_timeout, self.runs))
        used = self.runs[0].retries if self.runs and self.previous else self.max_attempts * bool(self.previous)
        is_spent = used + self.crashes + len(plain_errors) + timeouts >= self.max_attempts
        if "timed out" in self.cause or self._has_timed_out_in_outage():  # Limit: shared attempts.
            runs = self.facts.runs
            steps = {
                e.name for e in self.visits if e.end == inf and self.facts.has_outlasted_timeout(runs[e.serial - 1])
            }
            return (is_spent and timeouts > 0) or any(
                self._count_calls(name) >= self.model.attempts.get(name, inf) for name in steps
            )
        if "interrupted: its worker was shut down" in self.cause:
            return any(self.facts.starts_once(run) and self._is_cut_off_by_shutdown(run) for run in self.runs)
        if "lease" in self.cause:
            return self.crashes >= MAX_CRASHES or (self.crashes > 0 and is_spent)
        return self.is_caused_by(plain_errors) and is_spent

    def _is_cut_off_by_shutdown(self, run: Run) -> bool:
        """Return whether a run has reached the shutdown's deadline, or was killed after its worker was told to stop."""
        was_killed = run.outcome == "killed" and self.facts.was_told_to_stop(run.worker, run.end)
        return was_killed or run.end >= self.facts.shutdown_deadline(run)

    def _has_timed_out_in_outage(self) -> bool:
        """Return whether the job's error is that of a write which its timeout has ended. Limit: interrupted steps."""
        return bool(_CONNECTION_ERROR.match(self.cause)) and any(
            self.facts.has_outlasted_timeout(run) and not self.facts.is_undisturbed(run) for run in self.runs[-1:]
        )

    def _count_calls(self, name: str) -> int:
        """Include those whose timeout came just before the function of the step."""
        runs = [self.facts.runs[step.serial - 1] for step in self.visits if step.name == name and not step.is_executed]
        return len(self.calls("step", name, ever=True)) + sum(map(self.facts.has_outlasted_timeout, runs))

    def is_caused_by(self, names: list[str]) -> bool:
        if not self.error and self.stays[-1].ended_by == "pump":  # Its workflow has revived it before anyone looked.
            return self.ending == "failed"
        text = self.error if "ExceptionGroup" in self.cause else self.cause  # The traceback has the members.
        return not set(re.findall(r"\w+", text)).isdisjoint(names)

    def check_calls(self, kind: str, name: str, expected: list[bool], *, is_finished: bool) -> Iterator[str]:
        """Compare the calls of a function with the model's. Those that were cut off for a reason come on top."""
        calls, ever = self.calls(kind, name), self.calls(kind, name, ever=True)
        counted = Counter(e.succeeds for e in ever if not self.may_be_cut_off(e) and (e in calls or e.succeeds))
        missing = Counter(expected) - Counter(each.succeeds for each in ever)
        if not counted <= Counter(expected) or (missing and calls and is_finished and not self._is_spent(ever)):
            yield f"had the calls {[each.succeeds for each in ever]} instead of {expected}"

    def _is_spent(self, calls: list[Effect]) -> bool:
        """Return whether timeouts may have used the last attempts of a step. Limit: shared attempts."""
        return any(map(self.has_timed_out, calls)) and len(calls) >= self.model.attempts[calls[0].name]

    def successes(self, name: str) -> list[Effect]:
        return [each for each in self.calls("step", name, ever=True) if each.succeeds and each.end < inf]

    def is_done(self, name: str) -> bool | None:
        """Return whether a step's function has succeeded, or None if it did as its timeout fell due. Limit: races."""
        if isinstance(self.finished.get(name), int):
            return True
        last = max(self.calls("step", name, ever=True), key=lambda each: (each.serial, each.start), default=None)
        return None if last and self.successes(name) and self.has_timed_out(last) else bool(self.successes(name))

    def finished_before(self, first: str, second: str) -> bool:
        """Return whether the result of one step was certainly stored before that of another."""
        ends = [step.end for step in self.visits if step.name == first and step.value != "failed"]
        ends += [each.end + TRANSIT for each in self.successes(first) if not self.is_hit_by_fault(each)]
        return min(ends, default=inf) < min((each.end for each in self.successes(second)), default=-inf)


def _programs(facts: Facts) -> Iterator[_Program]:
    for job in facts.jobs.values():
        if not (job.origin.call.program and job.runs):
            continue
        program, start = None, 0
        for end, stay in enumerate(job.stays, 1):
            after = job.stay_after(stay)
            if after is None or stay.state == "dead" or stay.cancelled_at < after.cancelled_at == inf:
                program, start = _Program(facts, job, job.stays[start:end], program), end
                yield program
            if after is None:  # A node that is created again starts from the beginning. Limit: manual retries.
                program = None


def programs_have_the_same_effects_under_faults(facts: Facts) -> Iterator[str]:
    """A program makes the calls of a run without faults and ends like it. Only a call that a fault hits may repeat."""
    for program in _programs(facts):
        job, model = program.job, program.model
        reached = {step.name for step in program.returns} | {each.name for each in program.calls("step")}
        if unexpected := reached - model.calls.keys():
            yield f"{job} differs from a run without faults in {sorted(unexpected)}"
        for name, expected in model.calls.items():
            calls = list(filter(program.is_healthy, program.calls("step", name)))
            for problem in program.check_calls("step", name, expected, is_finished=name in program.finished):
                yield f"{name} of {job} {problem}"
            ends = [step for step in program.returns if step.name == name]
            if len({step.value for step in ends}) > 1 or any(each.start > step.end for each in calls for step in ends):
                yield f"{name} of {job} was repeated after it had finished"
            if ends and expected and not program.calls("step", name, ever=True) and name not in job.kept:
                yield f"{name} of {job} has finished without a call"
            if any(second.start < _end(first) for first, second in pairwise(calls)):
                yield f"{name} of {job} ran twice at once"
        if not _has_expected_ending(program):
            yield f"{job} has {program.ending} with {program.cause!r}, and the model with {model.causes}"


def _has_expected_ending(program: _Program) -> bool:
    model = program.model
    if program.previous and program.only_undoes:
        return program.ending == program.previous.ending
    if program.ending in ("cancelled", "resumed"):
        is_deleted = program.stays[-1].state != "dead" and not program.finished
        return bool(program.job.underwent(CANCELS)) and (is_deleted or program.cancelled_at < inf)
    if program.ending == "superseded":
        return not program.finished or program.facts.stored_verdicts(program.job.runs[-1]) == {"retry"}
    if program.has_run_out_of_attempts():
        return True
    is_missing = model.calls.keys() - program.finished.keys() - model.optional
    return not is_missing and (program.is_caused_by(model.causes) if model.causes else program.ending == "completed")


def retries_continue_programs(facts: Facts) -> Iterator[str]:
    """A retry runs the remaining undos, or else continues at the failure. A job that has cleaned up needs `force`."""
    for program in _programs(facts):
        job, before, time = program.job, program.previous, program.stays[0].start
        if before is None:
            continue
        is_forced = any("force" in each.event.options for each in job.underwent(REVIVALS, time, time))
        if facts.needs_force(job, before.stays[-1].start) and not is_forced:
            yield f"{job} was retried at {time:.3f} without force, although it had cleaned up"
        if program.only_undoes:
            if not all(run.is_undoing for run in program.runs):
                yield f"{job} has continued at {time:.3f}, although its undos were incomplete"
            continue
        # A step that fails beside the step that ends the job is called again. Limit: manual retries.
        beside_cause = set(before.model.optional)
        last_calls = {each.name: each for each in before.calls("step") if each.branch}
        if any(run.outcome == "step_failed" for run in before.runs):  # The model does not know of timeouts.
            beside_cause.update(last_calls if any(map(before.has_timed_out, last_calls.values())) else ())
        for name in (name for name, value in before.finished.items() if value == "failed"):
            is_called = bool(program.calls("step", name))
            if is_called and name in before.model.handled - beside_cause:
                yield f"{name} of {job} ran again, although the task had handled its failure"
            is_raised = any(
                step.name == name and not facts.runs[step.serial - 1].is_undoing for step in program.returns
            )
            if is_raised and not is_called and f"PlannedError: {name} " in before.cause:
                yield f"{name} of {job} had ended the job, and the retry at {time:.3f} did not call it again"


def undos_run_exactly_when_due(facts: Facts) -> Iterator[str]:
    """A job that fails or is cancelled undoes each finished step once, unless an irreversible one has followed."""
    for program in _programs(facts):
        job, model = program.job, program.model
        # Limit: incomplete undos.
        has_crashed = "lease" in program.error.partition("\n")[0] and program.crashes >= MAX_CRASHES
        single = program.steps_with_one_call
        stored = {name for name in single if not all(map(program.may_be_cut_off, program.successes(name)))}
        is_in_doubt = any(step.name in single - stored - program.finished.keys() for step in program.visits)
        timeouts = {facts.has_outlasted_timeout(run) for run in program.runs if run.is_undoing}
        never_fits = timeouts == {True} and "JobTimeoutError" in program.error.partition("\n")[0]
        gave_up = program.is_incomplete and (has_crashed or is_in_doubt or never_fits)
        for name in sorted(single):
            if len(program.calls("step", name)) > 1:
                yield f"{name} of {job} was called twice despite max_attempts=1"
        undone = {each.name for each in program.calls("undo")}
        for name in sorted({*model.undos, *undone}):
            for problem in _check_undo(program, name, may_give_up=gave_up):
                yield f"the undo of {name} of {job} {problem}"
        failed = undone - {each.name for each in program.calls("undo") if each.succeeds and each.end < inf}
        is_misreported = program.error and program.error.startswith(_INCOMPLETE) != program.is_incomplete
        if is_misreported or program.is_incomplete != (bool(failed) or gave_up):
            yield f"{job} has failed to undo {sorted(failed)}, and has the error {program.error!r}"
        for name in () if gave_up or program.ending == "resumed" else sorted({*model.undos, *model.irreversible}):
            for last in program.calls("step", name, ever=True)[-1:]:
                if last.end == inf and program.is_healthy(last) and not program.has_timed_out(last):
                    yield f"{name} of {job} was interrupted, and never run to its end"


def _check_undo(program: _Program, name: str, *, may_give_up: bool) -> Iterator[str]:
    calls, expected, is_done = program.calls("undo", name), program.model.undos.get(name, []), program.is_done(name)
    pivots = {pivot: state for pivot in program.model.irreversible if (state := program.is_done(pivot)) is not False}
    is_kept = any(is_certain and program.finished_before(name, pivot) for pivot, is_certain in pivots.items())
    has_failed = program.ending not in ("completed", "resumed")
    if calls and (not has_failed or is_kept or is_done is False):
        yield f"has run, although the job has {program.ending} after {sorted(pivots)}"
    is_due = has_failed and is_done and all(program.finished_before(each, name) for each in pivots)
    was_undone = any(each.succeeds and each.end < inf for each in program.calls("undo", name, ever=True))
    if is_due and not (calls or was_undone or may_give_up):
        yield f"has not run: {program.error!r}"
    yield from program.check_calls("undo", name, expected, is_finished=not may_give_up)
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
        job, model, time = program.job, program.model, program.cancelled_at
        declared = {*model.undos, *model.irreversible}
        for run in filter(facts.kept_lease, program.runs if time < inf else ()):
            effects = [each for each in program.effects if each.serial == run.serial]
            if facts.claimed_at(run) <= time:  # Limit: claimed jobs.
                faults = [each for each in facts.worker_faults(time, time + TRANSIT) if each.process == run.worker]
                # Limit: worker faults. Limit: races. Limit: cancelled steps.
                known_at = max([time, *(each.end + RECONNECT for each in faults)]) + TRANSIT
                effects = [each for each in effects if each.start > known_at and each.kind != "plain"]
            elif not any(step.name in declared and step.start < run.start for step in program.visits):
                yield f"{job} was called at {run.start:.3f}, although it was cancelled with nothing to undo"
            elif run.outcome == "success":
                yield f"{job} has completed in a run that started after its cancellation"
            for effect in effects:
                if not _may_follow_cancellation(program, effect, declared):
                    yield f"the {effect.kind} call {effect.name} of {job} started after its cancellation"


def _may_follow_cancellation(program: _Program, effect: Effect, declared: set[str]) -> bool:
    """Limit: cancelled steps."""
    if effect.kind == "undo":
        return True
    if effect.kind == "plain":  # A replay passes it on the way to a later step, or beside one in another branch.
        reached = {step.name for step in program.visits if step.start < effect.start} & declared
        passed = {step.name for step in program.facts.steps[effect.serial] if step.end <= effect.start}
        return bool(reached - passed)
    earlier = [each for each in program.calls("step", effect.name, ever=True) if each.start < effect.start]
    was_interrupted = any(each.end == inf or program.may_be_cut_off(each) for each in earlier)
    visits = [step for step in program.visits if step.name == effect.name and step.serial < effect.serial]
    # Its branch or its worker may also have been stopped between recording the start and making the call.
    runs = [program.facts.runs[step.serial - 1] for step in visits if not step.is_executed]
    was_announced = any(
        program.may_lose_race(effect.name, run)
        or run.outcome in ("interrupted", "killed")
        or program.facts.has_outlasted_timeout(run)
        for run in runs
    )
    return effect.name in declared and (was_interrupted or was_announced)


def programs_react_in_time(facts: Facts) -> Iterator[str]:
    """A wait or a backoff suspends a job until it is due and no longer, and a wait only ends at a committed signal."""
    for program in _programs(facts):
        job, visits = program.job, program.visits
        sent = Counter(action.event.options.get("value", 1) for action in facts.signals(job))
        received = {step.name: step.value for step in visits if step.kind == "wait_for_signal" and step.value}
        if not Counter(received.values()) <= sent:
            yield f"{job} has received {received}, and was sent {sent}"
        deadlines: dict[str, float] = {}
        for run in (run for run in program.runs if run.outcome == "suspended"):
            step, claim = facts.steps[run.serial][-1], facts.claim_of(run)
            if step.kind in _PAUSES and not run.is_undoing:
                due = deadlines.setdefault(step.name, run.end + _PAUSES[step.kind])
            elif step.kind == "step" or run.is_undoing:
                due = run.end + _MAX_BACKOFF
            else:
                continue
            if claim and (stay := job.stay_after(claim)) and stay.due > max(due, stay.start) + TICK:
                yield f"{step.name} of {job} was due at {due:.3f}, and waits until {stay.due:.3f}"
