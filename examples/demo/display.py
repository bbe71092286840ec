"""Progress output for the demo: a live progress bar on a terminal, and periodic lines elsewhere."""

import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from types import TracebackType
from typing import Final, Protocol, Self, TextIO

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

from examples.demo.text import pluralize
from examples.demo.workload import FileSet, display_path

_LINE_INTERVAL_MS: Final = 1_000


def _monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoProgress:
    """A snapshot of the job counts and the recent throughput."""

    total: int
    waiting: int
    running: int
    done: int
    per_s: float
    phase: str


class Display(Protocol):
    """Receives the demo's messages and progress updates."""

    def log(self, message: str) -> None:
        """Show a message."""
        ...

    def update(self, progress: DemoProgress) -> None:
        """Show the current progress. Called many times per second."""
        ...


class LineDisplay:
    """Writes plain lines, for output that is not a terminal."""

    def __init__(self, stream: TextIO, *, clock: Callable[[], int] = _monotonic_ms) -> None:
        self._stream = stream
        self._clock = clock
        self._next_ms = 0

    def log(self, message: str) -> None:
        """Print a message."""
        print(message, file=self._stream, flush=True)

    def update(self, progress: DemoProgress) -> None:
        """Print the progress, at most once per second."""
        now_ms = self._clock()
        if now_ms < self._next_ms:
            return
        self._next_ms = now_ms + _LINE_INTERVAL_MS
        self.log(
            f"  {progress.done:,} of {progress.total:,} done, {progress.running:,} running,"
            f" {progress.waiting:,} waiting, {progress.per_s:,.0f} jobs/s ({progress.phase})"
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        pass


class LiveDisplay:
    """Shows a progress bar at the bottom of a terminal."""

    def __init__(self, stream: TextIO) -> None:
        self._console = Console(file=stream, highlight=False)
        self._progress = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(bar_width=24),
            MofNCompleteColumn(),
            TextColumn("{task.fields[details]}", markup=False),
            TimeElapsedColumn(),
            console=self._console,
            transient=True,
        )
        self._task: TaskID | None = None
        self._exit_stack = ExitStack()

    def log(self, message: str) -> None:
        """Print a message above the progress bar."""
        self._console.print(message, markup=False, emoji=False, soft_wrap=True)

    def update(self, progress: DemoProgress) -> None:
        """Update the progress bar."""
        if self._task is None:
            self._task = self._progress.add_task(progress.phase, total=progress.total, details="")
        details = f"{progress.running:,} running  {progress.waiting:,} waiting  {progress.per_s:,.0f}/s"
        self._progress.update(
            self._task, description=progress.phase, completed=progress.done, total=progress.total, details=details
        )

    def __enter__(self) -> Self:
        self._exit_stack.enter_context(self._progress)
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._exit_stack.close()


def create_display(stream: TextIO) -> LiveDisplay | LineDisplay:
    """Choose a display based on whether the stream is a terminal."""
    return LiveDisplay(stream) if stream.isatty() else LineDisplay(stream)


_SAMPLE_INTERVAL_MS: Final = 50
_MAX_SAMPLES: Final = 20  # One second of samples.


class ThroughputMeter:
    """Tracks throughput and stalls from samples of the finished job count."""

    def __init__(self, *, clock: Callable[[], int] = _monotonic_ms) -> None:
        self._clock = clock
        self._next_ms = 0
        self._last_progress_ms = clock()
        self._samples: deque[tuple[int, int]] = deque(maxlen=_MAX_SAMPLES)

    def is_due(self) -> bool:
        """Return True at most once per sample interval."""
        now_ms = self._clock()
        if now_ms < self._next_ms:
            return False
        self._next_ms = now_ms + _SAMPLE_INTERVAL_MS
        return True

    def record(self, done: int) -> None:
        """Record the total number of finished jobs."""
        now_ms = self._clock()
        if not self._samples or done != self._samples[-1][1]:
            self._last_progress_ms = now_ms
        self._samples.append((now_ms, done))

    @property
    def per_s(self) -> float:
        """Jobs per second over the recent samples."""
        if not self._samples:
            return 0.0
        (from_ms, from_done), (to_ms, to_done) = self._samples[0], self._samples[-1]
        return (to_done - from_done) / max((to_ms - from_ms) / 1000, 0.001)

    @property
    def stalled_ms(self) -> int:
        """Milliseconds since a job last finished."""
        return self._clock() - self._last_progress_ms


_MAX_LISTED_PATHS: Final = 10


def describe_files(file_set: FileSet) -> list[str]:
    """Summarize which files were found and which were skipped."""
    directory = display_path(os.fsencode(file_set.directory))
    messages = [f"Found {pluralize(len(file_set.files), 'file')} ({file_set.size_bytes / 1e6:,.1f} MB) in {directory}."]
    if file_set.is_truncated:
        messages.append("Skipping the remaining files; use --limit to include more.")
    if file_set.unreadable:
        paths = ", ".join(display_path(path) for path in file_set.unreadable[:_MAX_LISTED_PATHS])
        omitted = len(file_set.unreadable) - _MAX_LISTED_PATHS
        messages.append(f"Skipping unreadable paths: {paths}" + (f" and {omitted:,} more." if omitted > 0 else "."))
    return messages
