"""A signal handler, or a `__del__`, that enqueues while it interrupts another call of its thread never waits for it."""

import asyncio
from collections.abc import Callable

import pytest

import echomq.client.connections
import echomq.client.node_lease
from echomq import EchoMQ
from echomq.client.connections import ServerAddress
from echomq.client.node_lease import NodeIdLease
from echomq.connector.sync.connection import SyncConnection
from echomq.errors import ReentrantCallError
from echomq.protocol.ids import Minter
from echomq.protocol.records import Enqueued
from tests.support.servers import RealServer
from tests.support.subprocesses import run_python


def interrupted(patch: pytest.MonkeyPatch, place: type, step: str, call: Callable[[], object]) -> list[object]:
    """Have this call made once as a step begins, as a signal handler would, and return what comes of it."""
    plain = getattr(place, step)
    came: list[object] = []

    def first_calls(*args: object, **more: object) -> object:
        if not came:
            came.append(None)
            try:
                came[0] = call()
            except ReentrantCallError as error:
                came[0] = error
        return plain(*args, **more)

    patch.setattr(place, step, first_calls)
    return came


@pytest.mark.parametrize(
    ("place", "step", "is_served"),
    [
        (ServerAddress, "resolve", False),
        (SyncConnection, "exchange", False),
        (Minter, "assign", False),
        (NodeIdLease, "accept", True),
        (NodeIdLease, "mint", True),
    ],
)
def test_a_call_that_interrupts_the_first_one_is_served_or_refused(
    server: RealServer, monkeypatch: pytest.MonkeyPatch, place: type, step: str, is_served: bool
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(echomq.client.connections, "LEASE_WAIT_MS", 1)  # nobody is to wait at all
        app = EchoMQ(server.url)
        jobs = app.jobs_sync("interrupted")
        came = interrupted(patch, place, step, lambda: jobs.enqueue(b"of the handler"))
        assert isinstance(jobs.enqueue(b"x"), Enqueued)
    (answer,) = came
    assert isinstance(answer, Enqueued if is_served else ReentrantCallError)
    assert isinstance(jobs.enqueue(b"x"), Enqueued)
    app.close()


def test_an_id_that_is_minted_in_the_middle_of_another_is_none_twice() -> None:
    class Interrupts:
        """A clock that stands, and mints once in the middle of each other mint."""

        is_busy = True

        def unix_ms(self) -> int:
            if not self.is_busy:
                self.is_busy = True
                ids.append(minter.mint())
                self.is_busy = False
            return 2_000_000_000_000

        def monotonic_ms(self) -> int:
            return 0

    ids: list[bytes] = []
    clock = Interrupts()
    minter = Minter(1, clock=clock)
    clock.is_busy = False
    for _ in range(100):
        ids.append(minter.mint())
        ids += minter.mint_many(3)
    assert len(set(ids)) == len(ids) == 600


async def test_plain_code_in_a_loop_does_not_wait_for_a_coroutine_of_the_loop(
    server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(echomq.client.connections, "LEASE_WAIT_MS", 1)
    async with EchoMQ(server.url) as app:
        leasing = asyncio.create_task(app.jobs("interrupted").enqueue(b"x"))
        while app.session.node_lease._state._in_flight is None:  # noqa: ASYNC110 - nobody tells
            await asyncio.sleep(0)
        assert isinstance(app.jobs_sync("interrupted").enqueue(b"x"), Enqueued)
        assert isinstance(await leasing, Enqueued)


HANDLER = """
import signal, sys
from echomq import EchoMQ
from echomq.errors import ReentrantCallError

app = EchoMQ(sys.argv[1])
came = []

@app.task(queue="interrupted")
def work() -> None: ...

def handle(*_):
    try:
        came.append(work.enqueue_sync())
    except ReentrantCallError as error:
        came.append(error)

signal.signal(signal.SIGALRM, handle)
signal.setitimer(signal.ITIMER_REAL, 0.0001, 0.0013)
while len(came) < 300:
    work.enqueue_sync()
signal.setitimer(signal.ITIMER_REAL, 0)
work.enqueue_sync()
app.close()
"""


def test_a_signal_handler_that_enqueues_stops_nothing(server: RealServer) -> None:
    run_python("-W", "error", "-c", HANDLER, server.url)
