"""What a worker process leaves behind as it ends: the report of its stop, for people or as JSON."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, fields
from typing import Final

import msgspec

from echomq.worker import ShutdownReport, WorkerStats

__all__ = ["ExitReport", "format_exit_report"]

_WORDS: Final = {
    "finished": "finished",
    "failed": "failed",
    "handed_back": "handed back",
    "abandoned": "abandoned",
    "lost": "lost",
    "still_running": "still running",
}
_COUNTED: Final = {"completed": "completed", "retried": "failed and to run again", "dead": "dead"}


class ExitReport(msgspec.Struct, frozen=True, kw_only=True):
    """The ids of the jobs that ran when the stop began, by what became of them, and all counters.

    `why` is why the process ended. `killed` are processes that ended without a report: their jobs run again when their
    leases lapse.
    """

    why: str
    jobs: Mapping[str, Sequence[str]]
    counts: Mapping[str, int]
    killed: Sequence[int] = ()

    @classmethod
    def of(cls, why: str, report: ShutdownReport, counts: WorkerStats) -> "ExitReport":
        """Return that of one worker."""
        jobs = {field.name: [str(job) for job in getattr(report, field.name)] for field in fields(report)}
        return cls(why=why, jobs=jobs, counts=asdict(counts))

    def __add__(self, other: "ExitReport") -> "ExitReport":
        """Return that of both."""
        return ExitReport(
            why=self.why,
            jobs={name: [*self.jobs.get(name, ()), *other.jobs.get(name, ())] for name in _WORDS},
            counts={
                name: self.counts.get(name, 0) + other.counts.get(name, 0) for name in {**self.counts, **other.counts}
            },
            killed=[*self.killed, *other.killed],
        )

    @property
    def is_complete(self) -> bool:
        """Whether the server was told what became of each job, and whatever ran has ended."""
        return not (self.jobs.get("abandoned") or self.jobs.get("still_running") or self.killed)


def format_exit_report(farewell: ExitReport, *, is_json: bool) -> list[str]:
    """Return the report as lines: a sentence, and one line for each fate with the ids of all its jobs."""
    if is_json:
        return [msgspec.json.encode({"stopped": farewell.why, **msgspec.to_builtins(farewell)}).decode()]
    held = ", ".join(
        f"{len(farewell.jobs.get(name, ()))} {word}" for name, word in _WORDS.items() if name != "still_running"
    )
    total = ", ".join(f"{farewell.counts.get(name, 0):,} {word}" for name, word in _COUNTED.items())
    lines = [f"stopped ({farewell.why}): {total}; of the jobs that ran then: {held}"]
    lines += [f"  {word}: {' '.join(jobs)}" for name, word in _WORDS.items() if (jobs := farewell.jobs.get(name, ()))]
    if farewell.killed:
        pids = ", ".join(map(str, farewell.killed))
        lines.append(f"  ended without a report, so that what they held runs again after its lease: {pids}")
    return lines
