"""Lets every process of a run find out whether its work reached the current primary, and record that."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Thread
from typing import Any

import msgspec

from echomq.protocol.call import ErrorReply
from echomq.protocol.keys import QueueKeys
from tests.chaos.history import EventFile
from tests.chaos.network.checker import PERIODS_S, Enqueued, Event, Outcome, Purpose
from tests.support.connection import CommandPart, RawConnection

DIRECTORY_VARIABLE = "CHAOS_DIRECTORY"
MAX_RUN_S = 360
"""Ends every loop of the clients. The harness gives up before that."""
_SUPPLY_S = 60
ELSEWHERE = "it did not reach the current primary"

WORK = QueueKeys("default")
UNSERVED = QueueKeys("unserved")
"""No worker takes its jobs. The harness changes its count of completed jobs on the new primary, for readers to see."""


class Observer:
    """The files that the processes of a run share, and a way to the primary that bypasses the network."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.history = EventFile[Event](directory, msgspec.json.Decoder(Event))
        self.idle_marker = directory / "idle"
        """Exists from when the idle applications have connected until they are to make their first calls."""
        self._primary_link = directory / "primary"

    def set_primary(self, unix_path: str) -> None:
        link = self._primary_link.with_suffix(".new")
        link.symlink_to(unix_path)
        link.replace(self._primary_link)

    def ask_primary(self, *parts: CommandPart) -> Any:
        """Return the reply, or None for an error, such as that of a cluster node that is cut off."""
        with RawConnection(str(self._primary_link.readlink())) as connection:
            reply = connection.execute(*parts)
        return None if isinstance(reply, ErrorReply) else reply

    def expect(self, *parts: CommandPart) -> None:
        """Fail the current work unless the primary has what this command asks for."""
        assert self.ask_primary(*parts), ELSEWHERE

    def job_ids(self, purpose: Purpose) -> list[str]:
        return [e.job_id for e in self.history.read() if isinstance(e, Enqueued) and e.purpose == purpose]

    @contextmanager
    def record(self, work: str) -> Iterator[None]:
        """Record the outcome of the block, and suppress its error."""
        began_at, failure = time.time(), None
        try:
            yield
        except Exception as error:
            failure = f"{type(error).__name__}: {error}"[:200]
        self.history.append(Outcome(work, failure, began_at, at=time.time()))

    def repeat(self, work: str, call: Callable[[], object]) -> None:
        """Make and record a call again and again, in a new thread."""
        period_s = PERIODS_S.get(work, 1)

        def run() -> None:
            for _ in range(int(MAX_RUN_S / period_s)):
                with self.record(work):
                    call()
                time.sleep(period_s)

        Thread(target=run, name=work, daemon=True).start()

    def supply_jobs(self, enqueue_in: Callable[[int], object]) -> None:
        """Have a job become due each second. They are sent well ahead, so that claims do not depend on a producer."""
        for delay_s in range(_SUPPLY_S):
            enqueue_in(delay_s)
        self.repeat("supply", lambda: enqueue_in(_SUPPLY_S))

    def watch_lease(self, work: str, keys: QueueKeys, job_id: str) -> None:
        """Keep a job running, and record its claim and each renewal that the current primary gets."""
        latest = 0.0
        for _ in range(MAX_RUN_S * 5):
            if (deadline := float(self.ask_primary("ZSCORE", keys.active, job_id) or 0)) > latest:
                latest = deadline
                self.history.append(Outcome(work, None, time.time(), at=time.time()))
            time.sleep(0.2)
