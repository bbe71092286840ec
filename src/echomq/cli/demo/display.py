"""What a person sees while the demo runs: sentences, and where the jobs are.

On a terminal there is a live line at the bottom; elsewhere a plain line about every second. This is talk: it goes to
standard error, and the figures at the end are the data.

How fast it goes: when to look again, how many jobs a second lately, and for how long nothing has moved.

What the demo says about what it found, in a person's words.
"""

import os
from collections import deque
from contextlib import ExitStack
from dataclasses import dataclass
from types import TracebackType
from typing import Final, Protocol, Self, TextIO

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq._utils.text import pluralize
from echomq.cli.demo.workload import FileSet, display_path

__all__ = [
    "DemoProgress",
    "Display",
    "LineDisplay",
    "LiveDisplay",
    "ThroughputMeter",
    "create_display",
    "describe_files",
]


LINE_INTERVAL_MS: Final = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoProgress:
    """Where the jobs are at an instant: `total` of them in all, `per_s` done a second lately."""

    total: int
    waiting: int
    running: int
    done: int
    per_s: float
    phase: str


class Display(Protocol):
    """Whatever tells a person what happens."""

    def say(self, sentence: str) -> None:
        """Tell that something happened."""
        ...

    def update(self, moment: DemoProgress) -> None:
        """Show where the jobs are. May be called many times a second."""
        ...


class LineDisplay:
    """Plain lines: every sentence, and where the jobs are about once a second."""

    def __init__(self, stream: TextIO, *, clock: Clock = SYSTEM_CLOCK) -> None:
        self._stream = stream
        self._clock = clock
        self._next_ms = 0

    def say(self, sentence: str) -> None:
        """Print a sentence."""
        print(sentence, file=self._stream, flush=True)

    def update(self, moment: DemoProgress) -> None:
        """Print where the jobs are, unless that was done within the last second."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_ms:
            return
        self._next_ms = now_ms + LINE_INTERVAL_MS
        self.say(
            f"  {moment.done:,} of {moment.total:,} done, {moment.running:,} running, {moment.waiting:,} waiting,"
            f" {moment.per_s:,.0f} a second; {moment.phase}"
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        pass


class LiveDisplay:
    """A live line at the bottom of a terminal, with the sentences above it."""

    def __init__(self, stream: TextIO) -> None:
        self._console = Console(file=stream, highlight=False)
        self._progress = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(bar_width=24),
            MofNCompleteColumn(),
            TextColumn("{task.fields[rest]}", markup=False),
            TimeElapsedColumn(),
            console=self._console,
            transient=True,
        )
        self._task: TaskID | None = None
        self._open = ExitStack()

    def say(self, sentence: str) -> None:
        """Print a sentence above the live line."""
        self._console.print(sentence, markup=False, emoji=False, soft_wrap=True)

    def update(self, moment: DemoProgress) -> None:
        """Show where the jobs are."""
        if self._task is None:
            self._task = self._progress.add_task(moment.phase, total=moment.total, rest="")
        rest = f"{moment.running:,} running  {moment.waiting:,} waiting  {moment.per_s:,.0f}/s"
        self._progress.update(
            self._task, description=moment.phase, completed=moment.done, total=moment.total, rest=rest
        )

    def __enter__(self) -> Self:
        self._open.enter_context(self._progress)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._open.close()


def create_display(stream: TextIO) -> LiveDisplay | LineDisplay:
    """Return the show that suits a stream."""
    return LiveDisplay(stream) if stream.isatty() else LineDisplay(stream)


SAMPLE_INTERVAL_MS: Final = 50
_MARKS: Final = 20  # the speed is that of the last second


class ThroughputMeter:
    """Takes the number of jobs done at each look."""

    def __init__(self, *, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._next_ms = 0
        self._moved_ms = clock.monotonic_ms()
        self._marks: deque[tuple[int, int]] = deque(maxlen=_MARKS)

    def is_due(self) -> bool:
        """Say whether it is time to look again; if so, the next time is a moment later."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_ms:
            return False
        self._next_ms = now_ms + SAMPLE_INTERVAL_MS
        return True

    def record(self, done: int) -> None:
        """Take the number of jobs done so far."""
        now_ms = self._clock.monotonic_ms()
        if not self._marks or done != self._marks[-1][1]:
            self._moved_ms = now_ms
        self._marks.append((now_ms, done))

    @property
    def per_s(self) -> float:
        """Jobs a second over the last looks."""
        if not self._marks:
            return 0.0
        (from_ms, from_done), (to_ms, to_done) = self._marks[0], self._marks[-1]
        return (to_done - from_done) / max((to_ms - from_ms) / 1000, 0.001)

    @property
    def stalled_ms(self) -> int:
        """How long the number has been the same, in ms."""
        return self._clock.monotonic_ms() - self._moved_ms


_NAMED: Final = 10


def describe_files(found: FileSet) -> list[str]:
    """Return what was found and what was left out, in sentences."""
    directory = display_path(os.fsencode(found.directory))
    said = [f"{directory} has {pluralize(len(found.files), 'file')} of {found.size_bytes / 1e6:,.1f} MB in all."]
    if found.is_truncated:
        said.append("There are more; the demo takes only so many (--limit).")
    if found.unreadable:
        named = ", ".join(display_path(path) for path in found.unreadable[:_NAMED])
        rest = len(found.unreadable) - _NAMED
        said.append(f"Left out, because they cannot be read: {named}" + (f" and {rest:,} more." if rest > 0 else "."))
    return said
