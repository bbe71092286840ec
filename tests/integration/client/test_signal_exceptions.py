"""A call that a signal handler breaks off by what it raises (Ctrl-C, a time limit) leaves nothing behind, wherever."""

import os
import threading
import time

import pytest

from echomq import EchoMQ
from echomq.client.results import sync_waiter
from echomq.client.results.sync_waiter import BlockingResults, SyncResultWaiter, WaitingThread
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import ResultNotFoundError
from echomq.tasks import JobHandle
from tests.integration.client.helpers import define_double, run_ready_jobs
from tests.integration.client.test_result_notifications import until_watched_sync
from tests.support.interrupts import interrupt_at_every_point
from tests.support.servers import RealServer
from tests.support.subprocesses import run_python

# A socket that was just made, and that nobody has yet, is closed as it is collected, with this warning.
pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning")


def test_the_next_call_of_a_client_gets_its_own_reply(server: RealServer) -> None:
    with SyncConnector(ConnectionOptions(url=server.url)) as client:
        client.command("PING")
        for place in interrupt_at_every_point(lambda: client.command("ECHO", "broken off")):
            assert client.command("ECHO", str(place)) == str(place).encode()


def test_an_application_whose_first_call_was_broken_off_enqueues(server: RealServer) -> None:
    apps = [EchoMQ(server.url)]
    for _ in interrupt_at_every_point(lambda: apps[-1].jobs_sync("broken-off").enqueue(b"x")):
        with apps[-1] as app:
            assert app.jobs_sync("broken-off").enqueue(b"y").job_id
        apps.append(EchoMQ(server.url))
    apps[-1].close()


def test_whoever_led_the_waiting_threads_wakes_another(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    led: list[WaitingThread] = []
    plain = SyncResultWaiter._try_lead

    def leads(self: SyncResultWaiter, waiter: WaitingThread) -> bool:
        led.append(waiter)
        return plain(self, waiter)

    monkeypatch.setattr(SyncResultWaiter, "_try_lead", leads)
    double, keys = define_double(app, queue), app.jobs_sync(queue).keys
    done = double.enqueue_sync(1)
    run_ready_jobs(app, queue)
    results = BlockingResults(app.session_manager.sync_executor)
    threads = results._by_process[os.getpid()] = SyncResultWaiter(app.session_manager.sync_executor)
    other = WaitingThread(keys, double.enqueue_sync(2).job_id, time.monotonic() + 3_600)
    threads._register(other)
    for _ in interrupt_at_every_point(lambda: results.wait(keys, done.job_id, deadline=time.monotonic() + 60)):
        assert threads._leader is None
        assert other._wakeup.acquire(blocking=False) or not led
        assert list(threads._waiting) == [other.key]
        led.clear()
    results.close()


def test_whoever_waits_next_is_told(app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_waiter, "RECHECK_INTERVAL_S", 3_600.0)
    double = define_double(app, queue)
    done = double.enqueue_sync(1)
    run_ready_jobs(app, queue)

    def remove(handle: JobHandle[int]) -> None:
        until_watched_sync(app, handle)
        app.jobs_sync(queue).remove(handle.job_id)

    for place in interrupt_at_every_point(lambda: done.result_sync(timeout=60)):
        handle = double.enqueue_sync(place)

        remover = threading.Thread(target=remove, args=(handle,))
        remover.start()
        with pytest.raises(ResultNotFoundError):
            handle.result_sync(timeout=20)
        remover.join()


PACKING = """
import signal
from echomq.connector.resp import pack

class Late(BaseException): ...

def late(*_):
    raise Late

signal.signal(signal.SIGALRM, late)
for _ in range(3_000):
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.00002)
        while True:
            pack((b"HELLO", 3, 3, 3, 3, 3, 3, 3, 3))
    except Late:
        pass
"""


def test_a_command_that_is_packed_meanwhile_does_not_crash_the_program() -> None:
    run_python("-c", PACKING)
