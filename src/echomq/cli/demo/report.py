"""What came of it: every result against the demo's own reading, and the figures.

A result is *lost* when the job did not end with one, *failed* when the job died, *different* when it disagrees with the
file. A file that somebody changed while the demo ran is told by reading it once more: it counts as changed, since its
result can then be neither right nor wrong. Lost, failed and different are what the demo must never show.

What each lane got: how long its jobs waited, and how equal the lanes' shares were while they had work.

Jain's index of n shares is (sum of x)² / (n · sum of x²): 1 when all are equal, 1/n when one lane has everything. The
starts of a run are cut into windows, and a window's index is about the lanes that had jobs waiting from its beginning
to its end; the others could not take what they were offered.

How long jobs waited from their enqueueing to their first start.
"""

import math
import statistics
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from itertools import islice
from typing import Final, Literal, TypeAlias, assert_never

from echomq.cli.demo.worker import FileDigest, JournalEntry, decode_digest, digest_file
from echomq.cli.demo.workload import display_path, lane_of
from echomq.protocol.ids import JobId
from echomq.protocol.records import Failed, Finished, Gone, Waiting

__all__ = [
    "MAX_REPORTED_LANES",
    "MIN_WINDOW_STARTS",
    "DemoReport",
    "Fairness",
    "LaneStats",
    "Problem",
    "ResultVerdict",
    "jain_index",
    "jobs_per_second",
    "lane_stats",
    "measure_fairness",
    "percentile",
    "verify_results",
    "waits_ms",
]


def waits_ms(started: Iterable[JournalEntry], jobs: Iterable[JobId]) -> list[int]:
    """Return, for each job that started, the time from its minting to its first start, in ms, ascending."""
    first: dict[JobId, int] = {}
    for record in started:
        first[record.job_id] = min(record.at_ms, first.get(record.job_id, record.at_ms))
    return sorted(max(first[job] - job.minted_at_ms, 0) for job in jobs if job in first)


def percentile(ascending: Sequence[int], percent: float) -> int | None:
    """Return the smallest value that `percent` of all do not exceed, or None when there is none."""
    if not ascending:
        return None
    return ascending[max(math.ceil(len(ascending) * percent / 100), 1) - 1]


MIN_WINDOW_STARTS: Final = 100
"""How many starts a window has at least."""

MAX_REPORTED_LANES: Final = 1_000
"""How many lanes the figures tell of; all are served."""

_TURNS: Final = 5
"""How many turns each lane has in a window: with fewer, that a start cannot be divided would look like unfairness."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LaneStats:
    """What one lane got. `lane` and `folder` are None for the files in no folder; the waits as in `Figures`, in ms."""

    lane: str | None
    folder: str | None
    files: int
    start_p50_ms: int | None
    start_p99_ms: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Fairness:
    """Jain's index over all windows: the median and the worst, how many windows, and how many starts each has."""

    median: float
    worst: float
    windows: int
    window_starts: int


def lane_stats(
    started: Iterable[JournalEntry], folders: Mapping[JobId, bytes | None], again: AbstractSet[JobId]
) -> tuple[LaneStats, ...]:
    """Return what each lane got, without the jobs in `again`, in the order of `folders`."""
    jobs: dict[bytes | None, list[JobId]] = {}
    for job, folder in folders.items():
        jobs.setdefault(folder, []).append(job)
    starts: dict[bytes | None, list[JournalEntry]] = {}
    for record in started:
        starts.setdefault(folders[record.job_id], []).append(record)
    return tuple(
        _figures(folder, jobs[folder], starts.get(folder, []), again) for folder in islice(jobs, MAX_REPORTED_LANES)
    )


def _figures(
    folder: bytes | None, jobs: Sequence[JobId], starts: Sequence[JournalEntry], again: AbstractSet[JobId]
) -> LaneStats:
    waits = waits_ms(starts, (job for job in jobs if job not in again))
    return LaneStats(
        lane=lane_of(folder),
        folder=None if folder is None else display_path(folder),
        files=len(jobs),
        start_p50_ms=percentile(waits, 50),
        start_p99_ms=percentile(waits, 99),
    )


def measure_fairness(
    started: Iterable[JournalEntry], folders: Mapping[JobId, bytes | None], fed_ms: Mapping[bytes | None, int]
) -> Fairness | None:
    """Return how equal the shares were, or None when there was no window in which two lanes had work all the time.

    `fed_ms` is when the last job of each folder was in the queue. Only first attempts count: what a killed worker held
    starts again when its lease has ended, and not when its lane has a turn.
    """
    starts = sorted(((record.at_ms, folders[record.job_id]) for record in started if record.token == 1), key=_instant)
    width = max(MIN_WINDOW_STARTS, _TURNS * len(fed_ms))
    found = [
        jain_index(shares)
        for at in range(0, len(starts) - width + 1, width)
        if len(shares := _shares(starts, at, at + width, fed_ms)) > 1
    ]
    if not found:
        return None
    return Fairness(
        median=round(statistics.median(found), 3), worst=round(min(found), 3), windows=len(found), window_starts=width
    )


def jain_index(shares: Sequence[int]) -> float:
    """Return Jain's index of at least one share; shares of nothing are equal."""
    squares = sum(share * share for share in shares)
    return sum(shares) ** 2 / (len(shares) * squares) if squares else 1.0


def _instant(start: tuple[int, bytes | None]) -> int:
    return start[0]


def _shares(
    starts: Sequence[tuple[int, bytes | None]], begin: int, end: int, fed_ms: Mapping[bytes | None, int]
) -> list[int]:
    """Return what each lane got of a window, of the lanes whose jobs waited before it began and after it ended."""
    later = {folder for _, folder in starts[end:]}
    had_work = {folder for folder in later if fed_ms[folder] <= starts[begin][0]}
    got = Counter(folder for _, folder in starts[begin:end])
    return [got[folder] for folder in had_work]


ResultVerdict: TypeAlias = Finished | Failed | Waiting | Gone
Kind: TypeAlias = Literal["lost", "failed", "different", "changed"]

MAX_REPORTED_PROBLEMS: Final = 1000
"""How many problems a report names; all are counted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """One file whose result is not as it should be, and why, in words."""

    kind: Kind
    path: str
    job_id: JobId
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoReport:
    """All that a run has shown. Times in ms or s as named; `None` where nothing was measured.

    `killed_at` is how many jobs had started when a worker was killed, `held` how many it provably held, `held_back` how
    many of those ended with a result of a later attempt. `recovered` counts all results that needed a later attempt;
    the speed and the waits from enqueue to start are those of the others. `lanes` are those with the most files first.
    """

    directory: str
    files: int
    size_bytes: int
    unreadable: int
    results: int
    lost: int
    failed: int
    different: int
    changed: int
    killed: bool
    killed_at: int
    held: int
    held_recovered: int
    recovered: int
    jobs_per_s: float | None
    start_p50_ms: int | None
    start_p99_ms: int | None
    run_s: float
    total_s: float
    queue: str
    lanes: tuple[LaneStats, ...] = ()
    fairness: Fairness | None = None
    problems: tuple[Problem, ...] = ()

    @property
    def is_ok(self) -> bool:
        """Whether nothing is missing, nothing failed and nothing is different."""
        return not (self.lost or self.failed or self.different) and self.held == self.held_recovered


def verify_results(
    paths: Mapping[JobId, bytes],
    endings: Mapping[JobId, ResultVerdict],
    own: Mapping[JobId, FileDigest],
    *,
    read_again: Callable[[bytes], FileDigest] = digest_file,
) -> list[Problem]:
    """Return what is wrong: each job's ending against the demo's own reading of its file, in order of the jobs."""
    found: list[Problem] = []
    for job in sorted(paths):
        problem = _judge(endings.get(job, Gone(job)), own[job], paths[job], read_again)
        if problem is not None:
            kind, reason = problem
            found.append(Problem(kind=kind, path=display_path(paths[job]), job_id=job, reason=reason))
    return found


def _judge(
    ending: ResultVerdict, own: FileDigest, path: bytes, read_again: Callable[[bytes], FileDigest]
) -> tuple[Kind, str] | None:
    match ending:
        case Finished():
            return _judge_facts(decode_digest(ending.result), own, path, read_again)
        case Failed():
            return "failed", f"the job died after {ending.attempts} attempts: {ending.error}"
        case Waiting():
            return "lost", f"the job did not end: it is {ending.state} after {ending.attempts} attempts"
        case Gone():
            return "lost", "there is no such job and no result"
        case _:
            assert_never(ending)


def _judge_facts(
    facts: FileDigest | None, own: FileDigest, path: bytes, read_again: Callable[[bytes], FileDigest]
) -> tuple[Kind, str] | None:
    if facts == own:
        return None
    again = read_again(path)
    if facts is not None and facts == again:
        return None  # the file changed before the worker read it, and the worker read what is there
    if again != own:
        return "changed", "the file changed while the demo ran, so its result cannot be compared"
    if facts is None:
        return "different", "the result is not in the demo's form"
    return "different", f"the worker found {_in_words(facts)} and the file has {_in_words(own)}"


def _in_words(facts: FileDigest) -> str:
    if facts.error:
        return f"no way to read it ({facts.error})"
    return f"{facts.size_bytes} bytes, {facts.lines} lines, SHA-256 {facts.sha256.hex()}"


def jobs_per_second(endings: Iterable[ResultVerdict]) -> float | None:
    """Return how fast results came, by the server's clock, from the first to the last job that needed one attempt.

    The recovered ones are left out: after the work is done they come when the killed worker's leases end, and how long
    a lease is says nothing about speed.
    """
    instants = [ending.completed_at_ms for ending in endings if isinstance(ending, Finished) and ending.attempts == 1]
    if len(instants) < 2:  # a speed needs two instants
        return None
    return round(len(instants) / max((max(instants) - min(instants)) / 1000, 0.001), 1)
