"""Verify the demo's results and compute its latency and throughput statistics."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from itertools import islice
from typing import Final, Literal, assert_never

from echomq import JobId
from echomq.protocol import Failed, Finished, Gone, Waiting
from examples.demo.worker import FileDigest, JournalEntry, decode_digest, digest_file
from examples.demo.workload import display_path, lane_for_folder


def waits_ms(entries: Iterable[JournalEntry], job_ids: Iterable[JobId]) -> list[int]:
    """Return the sorted delays between each job's creation and its first start."""
    first: dict[JobId, int] = {}
    for entry in entries:
        first[entry.job_id] = min(entry.at_ms, first.get(entry.job_id, entry.at_ms))
    return sorted(max(first[job_id] - job_id.minted_at_ms, 0) for job_id in job_ids if job_id in first)


def percentile(ascending: Sequence[int], percent: float) -> int | None:
    """Return the nearest-rank percentile of sorted values, or None if there are none."""
    if not ascending:
        return None
    return ascending[max(math.ceil(len(ascending) * percent / 100), 1) - 1]


MAX_REPORTED_LANES: Final = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class LaneStats:
    """The queue wait of one lane. `lane` and `folder` are None for top-level files."""

    lane: str | None
    folder: str | None
    files: int
    start_p50_ms: int | None
    start_p99_ms: int | None


def lane_stats(
    entries: Iterable[JournalEntry], folders: Mapping[JobId, bytes | None], retried: AbstractSet[JobId]
) -> tuple[LaneStats, ...]:
    """Compute per-lane statistics in the order of `folders`, excluding retried jobs from the waits."""
    job_ids: dict[bytes | None, list[JobId]] = {}
    for job_id, folder in folders.items():
        job_ids.setdefault(folder, []).append(job_id)
    starts: dict[bytes | None, list[JournalEntry]] = {}
    for entry in entries:
        starts.setdefault(folders[entry.job_id], []).append(entry)
    return tuple(
        _stats_for_lane(folder, job_ids[folder], starts.get(folder, []), retried)
        for folder in islice(job_ids, MAX_REPORTED_LANES)
    )


def _stats_for_lane(
    folder: bytes | None, job_ids: Sequence[JobId], starts: Sequence[JournalEntry], retried: AbstractSet[JobId]
) -> LaneStats:
    waits = waits_ms(starts, (job_id for job_id in job_ids if job_id not in retried))
    return LaneStats(
        lane=lane_for_folder(folder),
        folder=None if folder is None else display_path(folder),
        files=len(job_ids),
        start_p50_ms=percentile(waits, 50),
        start_p99_ms=percentile(waits, 99),
    )


type ResultVerdict = Finished | Failed | Waiting | Gone
type ProblemKind = Literal["lost", "failed", "mismatched", "changed"]

MAX_REPORTED_PROBLEMS: Final = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """A file whose result could not be confirmed.

    The job is `lost` if it has no result, `failed` if it is dead, and `mismatched` if its result is wrong. `changed`
    means that the file was modified during the run, which is not an error.
    """

    kind: ProblemKind
    path: str
    job_id: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoReport:
    """The outcome of a run. Statistics that could not be measured are None.

    Attributes:
        killed_at: The number of jobs that had started when the worker was killed.
        held: The number of jobs that the killed worker was running.
        held_recovered: How many of those completed on a later attempt.
        recovered: All jobs that completed on a later attempt. Throughput and waits exclude them.
        lanes: Per-lane statistics, largest lane first.
    """

    directory: str
    files: int
    size_bytes: int
    unreadable: int
    results: int
    lost: int
    failed: int
    mismatched: int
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
    problems: tuple[Problem, ...] = ()

    @property
    def is_ok(self) -> bool:
        """Whether every job produced the correct result, including the interrupted ones."""
        return not (self.lost or self.failed or self.mismatched) and self.held == self.held_recovered


def verify_results(
    paths: Mapping[JobId, bytes],
    verdicts: Mapping[JobId, ResultVerdict],
    expected: Mapping[JobId, FileDigest],
    *,
    read_again: Callable[[bytes], FileDigest] = digest_file,
) -> list[Problem]:
    """Compare each job's result with the expected digest, and return the problems in job order."""
    problems: list[Problem] = []
    for job_id in sorted(paths):
        problem = _check_verdict(verdicts.get(job_id, Gone(job_id)), expected[job_id], paths[job_id], read_again)
        if problem is not None:
            kind, reason = problem
            problems.append(Problem(kind=kind, path=display_path(paths[job_id]), job_id=str(job_id), reason=reason))
    return problems


def _check_verdict(
    verdict: ResultVerdict, expected: FileDigest, path: bytes, read_again: Callable[[bytes], FileDigest]
) -> tuple[ProblemKind, str] | None:
    match verdict:
        case Finished():
            return _check_digest(decode_digest(verdict.result), expected, path, read_again)
        case Failed():
            return "failed", f"the job is dead after {verdict.attempts} attempts: {verdict.error}"
        case Waiting():
            return "lost", f"the job is still {verdict.state} after {verdict.attempts} attempts"
        case Gone():
            return "lost", "neither the job nor its result exists"
        case _:
            assert_never(verdict)


def _check_digest(
    digest: FileDigest | None, expected: FileDigest, path: bytes, read_again: Callable[[bytes], FileDigest]
) -> tuple[ProblemKind, str] | None:
    if digest == expected:
        return None
    current = read_again(path)
    if digest == current:
        return None  # The file changed before the worker read it.
    if current != expected:
        return "changed", "the file changed during the run, so its result cannot be verified"
    if digest is None:
        return "mismatched", "the result cannot be decoded"
    return "mismatched", f"expected {_describe_digest(expected)}; got {_describe_digest(digest)}"


def _describe_digest(digest: FileDigest) -> str:
    if digest.error:
        return f"a read error ({digest.error})"
    return f"{digest.size_bytes} bytes, {digest.lines} lines, SHA-256 {digest.sha256.hex()}"


def jobs_per_second(verdicts: Iterable[ResultVerdict]) -> float | None:
    """Compute the throughput from the completion times of first attempts.

    Retries are excluded, because their timing depends on the lease duration.
    """
    times_ms = [
        verdict.completed_at_ms for verdict in verdicts if isinstance(verdict, Finished) and verdict.attempts == 1
    ]
    if len(times_ms) < 2:
        return None
    return round(len(times_ms) / max((max(times_ms) - min(times_ms)) / 1000, 0.001), 1)
