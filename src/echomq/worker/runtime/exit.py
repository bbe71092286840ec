"""The last resort of a worker process: it ends in time, whatever in it does not.

A coroutine may swallow that it is cancelled, a lifespan hang as it is left, a function stand in the event loop, a
thread go on, an `atexit` hook wait: Python itself waits for all of them. Here a thread waits for the time instead.

Why a worker process ends.

How a worker process can end, as its exit code.

What a worker process leaves behind as it ends: the report of its stop, for people or as JSON.
"""

import contextlib
import logging
import math
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, fields
from enum import IntEnum
from queue import Empty, SimpleQueue
from typing import Final, NoReturn

import msgspec

from echomq.worker import ShutdownReport, Worker, WorkerStats
from echomq.worker.runtime.log_config import LOG

__all__ = ["ExitReason", "ExitReport", "ForceExitTimer", "WorkerExitCode", "format_exit_report"]


class WorkerExitCode(IntEnum):
    """The exit codes of a worker process. `docs/cli.md` is the table for users."""

    OK = 0  # as it was told, or since there was nothing left to do
    FAILED = 1  # it could not begin or go on, or could not tell the server what became of jobs
    USAGE = 2  # an argument that cannot be, or no such application
    LIMIT_REACHED = 6  # it has run as many jobs, or uses as much memory, as it may: start it again


_LEAVE_S: Final = 10.0
"""How long threads and `atexit` hooks may take when the worker has ended in order,"""
_HURRY_S: Final = 2.0
"""and when it was told to end at once."""
_SPEAK_S: Final = 2.0
"""How long the last words may take: whoever is to read them may not read."""
_NAMED_MAX: Final = 10
_FRAMES_MAX: Final = 12


class ForceExitTimer:
    """Ends the process by force when it has not ended by itself. Nothing of it runs before `start`.

    `last_words` is called first then, in another thread, and may hang.
    """

    def __init__(self) -> None:
        self.last_words: Callable[[], None] = _nothing
        self.is_hurried = False
        self._times: SimpleQueue[float] = SimpleQueue()
        self._code: int = WorkerExitCode.FAILED
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Watch from here on."""
        self._thread = threading.Thread(target=self._watch, name="echomq-deadline", daemon=True)
        self._thread.start()

    def within(self, seconds: float) -> None:
        """Have the process end in so many seconds at the latest; the earliest time counts. From anywhere.

        Signal handlers may call it too: a queue of this kind can be put to while somebody puts to it.
        """
        self._times.put(time.monotonic() + seconds)

    def leave(self, code: int) -> None:
        """Let the process end by itself with this code from here on, for a while. By force it ends with no success."""
        self._code = code or WorkerExitCode.FAILED
        self.within(_HURRY_S if self.is_hurried else _LEAVE_S)

    def end(self, what: str) -> NoReturn:
        """End the process now, since it is known that this would keep it from ending."""
        self.within(_SPEAK_S)  # what is read by nobody cannot be written
        LOG.error("the process is ended by force, without its `atexit` hooks, since these do not end: %s", what)
        _flush()
        os._exit(self._code)

    def _watch(self) -> None:
        until_s = math.inf
        with contextlib.suppress(Empty):
            while True:
                wait_s = None if until_s == math.inf else max(0.0, until_s - time.monotonic())
                until_s = min(until_s, self._times.get(timeout=wait_s))
        speaking = threading.Thread(target=self._speak, daemon=True)
        speaking.start()
        speaking.join(_SPEAK_S)
        os._exit(self._code)

    def _speak(self) -> None:
        try:
            LOG.error("the process does not end in time and is ended by force: %s", _what_stands())
            self.last_words()
        finally:
            _flush()


def _what_stands() -> str:
    threads = [each.name for each in threading.enumerate() if not each.daemon and each is not threading.main_thread()]
    names = ", ".join(sorted(threads)[:_NAMED_MAX]) or "none"
    frame = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001 - documented, no other way
    stack = "".join(traceback.format_stack(frame, limit=_FRAMES_MAX)) if frame is not None else "an unknown place"
    return f"threads that it would wait for: {names}; the main thread stands at\n{stack.rstrip()}"


def _flush() -> None:
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
    logging.shutdown()


def _nothing() -> None:
    """Say nothing."""


class ExitReason:
    """The first reason for which a worker was asked to stop, and how its process is to end for it."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self.message = "told to"
        self.code = WorkerExitCode.OK

    def request_stop(self, why: str, end: WorkerExitCode = WorkerExitCode.OK) -> None:
        """Have the worker stop in order, unless it is stopping already."""
        if not self._worker.is_stopping:
            self.message, self.code = why, end
            self._worker.stop()


_WORDS: Final = {
    "completed": "completed",
    "failed": "failed",
    "released": "handed back",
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
