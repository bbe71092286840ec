"""A `Context` for a test that calls a task's function itself, and what was reported with it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, TypeVar

from echomq.errors import InvalidOptionError
from echomq.protocol.ids import JobId
from echomq.tasks import Context
from echomq.worker.execution.context import decode_checkpoint, encode_checkpoint, encode_log_line, encode_progress
from echomq.worker.execution.dependencies import find_resource

__all__ = ["FakeJob"]

T = TypeVar("T")

_JOB: Final = JobId.from_snowflake(0)


@dataclass(slots=True, kw_only=True)
class FakeJob:
    """A run that a test makes up. `context` is what the function is given; `gives` what a lifespan would give.

        run = DirectRun(attempt=2, checkpoint={"row": 10})
        await report(7, run.context)
        assert run.logs == ["goes on at row 10"]

    `reported` are the calls of `Context.progress`: how far, and the words. `checkpoint` is the last one that was kept.
    Nothing is sent anywhere. The attributes may be set while it runs: ``run.cancelled = "its time is over"``.
    """

    job_id: JobId = _JOB
    task: str = "task"
    queue: str = "default"
    lane: str | None = None
    attempt: int = 1
    headers: Mapping[str, str] = field(default_factory=dict)
    timeout_ms: int | None = None
    checkpoint: object = None
    cancelled: str | None = None
    stopping: bool = False
    resources: tuple[object, ...] = ()
    progress_updates: list[tuple[float | None, str | None]] = field(default_factory=list)
    logs: list[str] = field(default_factory=list)

    @property
    def context(self) -> Context:
        """What the function is given."""
        return Context(self)

    def given(self, wants: type[T]) -> T:
        """Return what is given of a type. Raises `InvalidOptionError`."""
        given = find_resource({type(each): each for each in self.resources}, wants)
        if not isinstance(given, wants):
            known = ", ".join(type(each).__name__ for each in self.resources) or "none does"
            raise InvalidOptionError("Context.get", wants.__name__, f"a type that the run gives: {known}")
        return given

    async def progress(self, fraction: float | None, message: str | None) -> None:
        """Keep how far the run is. Raises what `Context.progress` raises for what it cannot be."""
        self.progress_sync(fraction, message)

    def progress_sync(self, fraction: float | None, message: str | None) -> None:
        """As `progress`."""
        encode_progress(fraction, message)
        self.progress_updates.append((fraction, message))

    async def log(self, line: str) -> None:
        """Keep a line. Raises what `Context.log` raises for what it cannot be."""
        self.log_sync(line)

    def log_sync(self, line: str) -> None:
        """As `log`."""
        encode_log_line(line)
        self.logs.append(line)

    async def save(self, value: object) -> None:
        """Keep a value as the checkpoint, as plain JSON values."""
        self.save_sync(value)

    def save_sync(self, value: object) -> None:
        """As `save`."""
        self.checkpoint = decode_checkpoint(encode_checkpoint(value))
