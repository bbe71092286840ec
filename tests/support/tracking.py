"""Middleware that keeps a row for each job, as an application's task table would."""

from typing import Any

from echomq import Context, DiscardedJob, EnqueueRequest, JobId, Middleware

__all__ = ["Tracking"]


class Tracking(Middleware):
    """Records the hooks that ran for each job id, in order."""

    def __init__(self) -> None:
        self.events: dict[JobId, list[str]] = {}
        self.discarded: list[DiscardedJob] = []

    @property
    def outcomes(self) -> list[str]:
        """The outcome of each job, after checking that it was enqueued once and then ended once."""
        assert all(events[0] == "queued" and len(events) == 2 for events in self.events.values()), self.events
        return [outcome for _, outcome in self.events.values()]

    def on_enqueue(self, request: EnqueueRequest) -> None:
        self.events.setdefault(request.job_id, []).append("queued")

    def on_success(self, ctx: Context, result: Any) -> None:
        self.events.setdefault(ctx.job_id, []).append(f"returned {result!r}")

    def on_failure(self, ctx: Context, error: BaseException) -> None:
        self.events.setdefault(ctx.job_id, []).append("failed")

    def on_discard(self, job: DiscardedJob) -> None:
        self.discarded.append(job)
        self.events.setdefault(job.job_id, []).append(job.reason.value)
