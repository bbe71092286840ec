"""Records each job that a rerun creates as a call of its own, so that every check applies to it."""

from collections.abc import Mapping

from msgspec.structs import replace

from tests.simulator.checks.facts import option, uniqueness
from tests.simulator.history import Action, Enqueue, History, Stay
from tests.simulator.plan import FIRST_COPY, RERUN, RERUN_HEADER, RERUN_TAG, Options


class Copies:
    """Numbers the copies as they are first seen, since their arguments have the number of the original.

    Attributes:
        calls: Those of the plan and of the copies, by number.
        declared: The options of the tasks in the latest release.
    """

    def __init__(self, history: History) -> None:
        self.calls = history.plan.calls
        self.declared = history.plan.tasks
        self._history = history
        self._numbers: dict[str, int] = {}

    def identify(self, job_id: str, number: int, headers: Mapping[str, str], place: Options, now: float) -> int:
        """Return the number of a job that has this one in its arguments. `place` has its queue and lane."""
        if RERUN_HEADER not in headers:
            return number
        if (job_id := self._history.original(job_id)) not in self._numbers:
            self._numbers[job_id] = FIRST_COPY + len(self._numbers)
            source = self._find_call(number)
            options = _inherit(source, headers[RERUN_HEADER]) | self._inherit_row(job_id, number) | place
            call = replace(source.call, number=self._numbers[job_id], options=options, waits=False)
            self.calls[call.number] = call
            # An action ends with a listing, so the job is from one that is under way, or whose request was delayed.
            reruns = [action for action in self._history.all(Action) if action.event.do == RERUN]
            start = min((each.start for each in reruns if each.end >= now or each.verdict == "unknown"), default=now)
            record = Enqueue(start=start, end=now, call=call, route=RERUN, declared=self.declared[call.task])
            record.outcome, record.job_id, record.copy_of = "accepted", job_id, number
            self._history.add(record)
        return self._numbers[job_id]

    def _find_call(self, number: int) -> Enqueue:
        return next(each for each in self._history.all(Enqueue) if each.call.number == number)

    def _inherit_row(self, job_id: str, number: int) -> Options:
        """Return what only the copy of a dead job gets: the settings in its row, and a key that it holds to its end."""
        source_id = self._history.sources.get(job_id, "")
        stays = [stay for stay in self._history.all(Stay) if self._history.original(stay.job_id) == source_id]
        if not stays or stays[-1].state != "dead":
            return {}
        source = self._find_call(self._numbers.get(source_id, number))
        options = Options(priority=stays[-1].priority, max_attempts=stays[-1].max_attempts)
        if (unique := uniqueness(source)) is not None and unique.get("until") != "started":
            options |= {name: value for name, value in source.call.options.items() if name == "unique_key"}
            options["unique"] = {name: value for name, value in unique.items() if name != "period"}
        return options


def _inherit(source: Enqueue, original_id: str) -> Options:
    """Return the options that a copy is documented to have."""
    options = {name: value for name, value in source.call.options.items() if name in ("timeout", "hard_timeout")}
    return options | {
        "max_attempts": option(source, "max_attempts"),
        "priority": option(source, "priority", 0),
        "tags": [RERUN_TAG, *option(source, "tags", [])],
        "headers": option(source, "headers", {}) | {RERUN_HEADER: original_id},
    }
