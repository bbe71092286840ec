"""Enqueueing from a signal handler or `__del__` during another call must never deadlock."""

import asyncio
from collections.abc import Callable

import pytest

from echomq import EchoMQ
from echomq.app import state_of
from echomq.connector.sync.connection import SyncConnection
from echomq.engine.session import waits
from echomq.engine.session.connections import ServerAddress
from echomq.engine.session.node_id_lease import NodeIdLease
from echomq.errors import UsageError
from echomq.protocol import Enqueued
from echomq.protocol.ids import Minter
from tests.support.servers import RealServer
from tests.support.subprocesses import run_python


def interrupt_once(patch: pytest.MonkeyPatch, cls: type, method: str, call: Callable[[], object]) -> list[object]:
    """Run `call` once on entry to a method, as a signal handler could. The returned list receives the outcome."""
    original = getattr(cls, method)
    outcomes: list[object] = []

    def wrapper(*args: object, **kwargs: object) -> object:
        if not outcomes:
            outcomes.append(None)
            try:
                outcomes[0] = call()
            except UsageError as error:
                outcomes[0] = error
        return original(*args, **kwargs)

    patch.setattr(cls, method, wrapper)
    return outcomes


@pytest.mark.parametrize(
    ("cls", "method", "succeeds"),
    [
        (ServerAddress, "resolve", False),
        (SyncConnection, "exchange", False),
        (Minter, "assign", False),
        (NodeIdLease, "accept", True),
        (NodeIdLease, "mint", True),
    ],
)
def test_nested_enqueue_succeeds_or_raises(
    server: RealServer, monkeypatch: pytest.MonkeyPatch, cls: type, method: str, succeeds: bool
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(waits, "LEASE_WAIT_MS", 1)  # Fail quickly if the call does wait.
        app = EchoMQ(server.url)
        jobs = app.jobs("interrupted")
        outcomes = interrupt_once(patch, cls, method, lambda: jobs.enqueue(b"of the handler"))
        assert isinstance(jobs.enqueue(b"x"), Enqueued)
    (outcome,) = outcomes
    assert isinstance(outcome, Enqueued if succeeds else UsageError)
    assert succeeds or "signal handler" in str(outcome)
    assert isinstance(jobs.enqueue(b"x"), Enqueued)
    app.close()


def test_nested_mint_produces_unique_ids() -> None:
    class ReentrantClock:
        """A frozen clock that mints an id in the middle of every outer mint."""

        is_busy = True

        def unix_ms(self) -> int:
            if not self.is_busy:
                self.is_busy = True
                ids.append(minter.mint())
                self.is_busy = False
            return 2_000_000_000_000

        def monotonic_ms(self) -> int:
            return 0

    ids: list[str] = []
    clock = ReentrantClock()
    minter = Minter(1, clock=clock)
    clock.is_busy = False
    for _ in range(100):
        ids.append(minter.mint())
        ids += minter.mint_many(3)
    assert len(set(ids)) == len(ids) == 600


async def test_sync_call_does_not_wait_for_lease_request_on_its_own_loop(
    server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waits, "LEASE_WAIT_MS", 1)
    async with EchoMQ(server.url) as app:
        leasing = asyncio.create_task(app.ajobs("interrupted").enqueue(b"x"))
        while state_of(app).session.node_id_lease._state._in_flight is None:  # noqa: ASYNC110 - no event to wait for
            await asyncio.sleep(0)
        assert isinstance(app.jobs("interrupted").enqueue(b"x"), Enqueued)
        assert isinstance(await leasing, Enqueued)


HANDLER = """
import signal, sys
from echomq import EchoMQ
from echomq.errors import UsageError

app = EchoMQ(sys.argv[1])
outcomes = []

@app.task(queue="interrupted")
def work() -> None: ...

def handle(*_):
    try:
        outcomes.append(work.enqueue())
    except UsageError as error:
        outcomes.append(error)

signal.signal(signal.SIGALRM, handle)
signal.setitimer(signal.ITIMER_REAL, 0.0001, 0.0013)
while len(outcomes) < 300:
    work.enqueue()
signal.setitimer(signal.ITIMER_REAL, 0)
work.enqueue()
app.close()
"""


@pytest.mark.slow
def test_enqueue_from_real_signal_handler(server: RealServer) -> None:
    run_python("-W", "error", "-c", HANDLER, server.url)
