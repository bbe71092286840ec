"""An exception from a signal handler, such as Ctrl-C, may interrupt a call anywhere without corrupting the client."""

import threading
import time

import pytest

from echomq import EchoMQ
from echomq.app import state_of
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.engine.session.results import sync_waiter
from echomq.engine.session.results.sync_waiter import SyncResultWaiter, WaitingThread
from echomq.errors import ResultNotFoundError
from echomq.tasks import JobHandle
from tests.integration.engine.helpers import define_double, run_ready_jobs
from tests.integration.engine.session.test_result_notifications import until_watched_sync
from tests.support.interrupts import interrupt_at_every_point
from tests.support.servers import RealServer
from tests.support.subprocesses import run_python

# A socket interrupted before it is assigned to anything is closed by the garbage collector, with a warning.
pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored.*<socket:pytest.PytestUnraisableExceptionWarning")


def test_next_call_gets_its_own_reply(server: RealServer) -> None:
    with SyncConnector(ConnectionOptions(url=server.url)) as client:
        client.command("PING")
        for point in interrupt_at_every_point(lambda: client.command("ECHO", "interrupted")):
            assert client.command("ECHO", str(point)) == str(point).encode()


@pytest.mark.slow
def test_app_works_after_interrupted_first_call(server: RealServer) -> None:
    apps = [EchoMQ(server.url)]
    for _ in interrupt_at_every_point(lambda: apps[-1].jobs("interrupted").enqueue(b"x")):
        with apps[-1] as app:
            assert app.jobs("interrupted").enqueue(b"y").job_id
        apps.append(EchoMQ(server.url))
    apps[-1].close()


def test_interrupted_leader_wakes_a_follower(app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch) -> None:
    leaders: list[WaitingThread] = []
    original = SyncResultWaiter._try_lead

    def try_lead(self: SyncResultWaiter, waiter: WaitingThread) -> bool:
        leaders.append(waiter)
        return original(self, waiter)

    monkeypatch.setattr(SyncResultWaiter, "_try_lead", try_lead)
    double, keys = define_double(app, queue), app.jobs(queue).keys
    done = double.enqueue(1)
    run_ready_jobs(app, queue)
    result_waiter = SyncResultWaiter(state_of(app).session.sync, keys)
    follower = WaitingThread(keys, double.enqueue(2).job_id, time.monotonic() + 3_600)
    result_waiter._register(follower)
    for _ in interrupt_at_every_point(lambda: result_waiter.wait(keys, done.job_id, deadline=time.monotonic() + 60)):
        assert result_waiter._leader is None
        assert follower._wakeup.acquire(blocking=False) or not leaders
        assert list(result_waiter._waiting) == [follower.key]
        leaders.clear()
    result_waiter.close()


@pytest.mark.slow
def test_notifications_work_after_interrupted_wait(app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_waiter, "RECHECK_INTERVAL_S", 3_600.0)
    double = define_double(app, queue)
    done = double.enqueue(1)
    run_ready_jobs(app, queue)

    def remove(handle: JobHandle[int]) -> None:
        until_watched_sync(app, handle)
        app.jobs(queue).remove(handle.job_id)

    for point in interrupt_at_every_point(lambda: done.result(timeout=60)):
        handle = double.enqueue(point)

        remover = threading.Thread(target=remove, args=(handle,))
        remover.start()
        with pytest.raises(ResultNotFoundError):
            handle.result(timeout=20)
        remover.join()


PACKING = """
import signal
from echomq.connector.resp import pack

class Interrupt(BaseException): ...

def interrupt(*_):
    raise Interrupt

signal.signal(signal.SIGALRM, interrupt)
for _ in range(3_000):
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.00002)
        while True:
            pack((b"HELLO", 3, 3, 3, 3, 3, 3, 3, 3))
    except Interrupt:
        pass
"""


@pytest.mark.slow
def test_interrupted_pack_does_not_crash() -> None:
    run_python("-c", PACKING)
