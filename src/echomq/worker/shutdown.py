"""What became of the jobs that were running when a worker was told to stop."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from echomq.protocol.ids import JobId
from echomq.protocol.records import Completed, Corrupt, Dead, Delayed, Gone, Released, Scheduled, Stale
from echomq.worker.acker import AckVerdict, PendingAck
from echomq.worker.log import LOG

__all__ = ["ShutdownReport", "ShutdownReportBuilder"]

_Category = Literal["completed", "failed", "released", "abandoned", "lost"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ShutdownReport:
    """The jobs that were held when the stop began, each in exactly one of the first five.

    `finished` were completed. `failed` ended with an error, and run again later or are dead. `handed_back` are ready
    for other workers, the attempt not spent. `abandoned` could not be told to the server in time: they run again when
    their lease lapses, and the attempt counts. `lost` were not ours any more. `still_running` are those, handed back
    or abandoned, whose handler did not end when it was asked to: plain functions cannot be ended by force, and the
    process cannot end before they do.
    """

    completed: tuple[JobId, ...] = ()
    failed: tuple[JobId, ...] = ()
    released: tuple[JobId, ...] = ()
    abandoned: tuple[JobId, ...] = ()
    lost: tuple[JobId, ...] = ()
    still_running: tuple[JobId, ...] = ()


class ShutdownReportBuilder:
    """Collects the report: what happens to jobs from `begin` on."""

    def __init__(self, queue: str) -> None:
        self._queue = queue
        self._jobs: dict[_Category, list[JobId]] | None = None

    def start(self) -> None:
        """Note from here on. May be repeated."""
        if self._jobs is None:
            self._jobs = {}

    def record(self, fate: _Category, job: JobId) -> None:
        """Note what became of a job."""
        if self._jobs is not None:
            self._jobs.setdefault(fate, []).append(job)

    def record_ack(self, ending: PendingAck, answer: AckVerdict | None) -> None:
        """Note what the server answered to an ending; None: it was given up."""
        if self._jobs is None:
            return
        match answer:
            case Completed():
                self.record("completed", ending.job.job_id)
            case Scheduled() | Dead() | Corrupt():
                self.record("failed", ending.job.job_id)
            case Released() | Delayed():
                self.record("released", ending.job.job_id)
            case Stale() | Gone():
                self.record("completed" if ending.maybe_delivered else "lost", ending.job.job_id)
            case None:
                self.record("abandoned", ending.job.job_id)

    def finish(self, still_running: Sequence[JobId]) -> ShutdownReport:
        """Return the report, and log it."""
        report = self.snapshot(still_running)
        self._log(report)
        return report

    def snapshot(self, still_running: Sequence[JobId], *, held: Sequence[JobId] = ()) -> ShutdownReport:
        """Return the report of a stop that has not ended, in which the jobs that are held are abandoned."""
        noted = {fate: tuple(jobs) for fate, jobs in list((self._jobs or {}).items())}
        noted["abandoned"] = (*noted.get("abandoned", ()), *held)
        return ShutdownReport(**noted, still_running=tuple(still_running))

    def _log(self, report: ShutdownReport) -> None:
        LOG.info(
            "queue %s: the worker has stopped; of the jobs held: %d finished, %d failed, %d lost, handed back: %s,"
            " abandoned: %s",
            self._queue,
            len(report.completed),
            len(report.failed),
            len(report.lost),
            ", ".join(map(str, report.released)) or "none",
            ", ".join(map(str, report.abandoned)) or "none",
        )
        if report.abandoned:
            LOG.error(
                "queue %s: these could not be told to the server and run again when their lease lapses: %s",
                self._queue,
                ", ".join(map(str, report.abandoned)),
            )
        if report.still_running:
            LOG.error(
                "queue %s: the handlers of these did not end and run on: %s",
                self._queue,
                ", ".join(map(str, report.still_running)),
            )
