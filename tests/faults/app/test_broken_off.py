"""A call that a signal handler breaks off by what it raises (Ctrl-C, a time limit) leaves nothing behind, wherever."""

import os
import threading
import time

import pytest

from echomq import EchoMQ
from echomq.drivers.blocking import BlockingClient
from echomq.errors import ResultGone
from echomq.options import ConnectionOptions
from echomq.results import threads as threads_room
from echomq.results.blocking import BlockingResults
from echomq.results.threads import Threads, Waiter
from echomq.tasks import Handle
from tests.faults.app.test_results_told import until_watched_sync
from tests.faults.app.work import doubling, work_off
from tests.handlers import broken_off
from tests.servers import RealServer
from tests.silent import run_silent

# A socket that was just made, and that nobody has yet, is closed as it is collected, with this warning.
pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning")


def test_the_next_call_of_a_client_gets_its_own_reply(server: RealServer) -> None:
    with BlockingClient(ConnectionOptions(url=server.url)) as client:
        client.command("PING")
        for place in broken_off(lambda: client.command("ECHO", "broken off")):
            assert client.command("ECHO", str(place)) == str(place).encode()


def test_an_application_whose_first_call_was_broken_off_enqueues(server: RealServer) -> None:
    apps = [EchoMQ(server.url)]
    for _ in broken_off(lambda: apps[-1].blocking_jobs("broken-off").enqueue(b"x")):
        with apps[-1] as app:
            assert app.blocking_jobs("broken-off").enqueue(b"y").job
        apps.append(EchoMQ(server.url))
    apps[-1].close()


def test_whoever_led_the_waiting_threads_wakes_another(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    led: list[Waiter] = []
    plain = Threads._leads

    def leads(self: Threads, waiter: Waiter) -> bool:
        led.append(waiter)
        return plain(self, waiter)

    monkeypatch.setattr(Threads, "_leads", leads)
    double, keys = doubling(app, queue), app.blocking_jobs(queue).keys
    done = double.enqueue_sync(1)
    work_off(app, queue)
    results = BlockingResults(app._blocking)
    threads = results._by_process[os.getpid()] = Threads(app._blocking)
    other = Waiter(keys, double.enqueue_sync(2).job, time.monotonic() + 3_600)
    threads.come(other)
    for _ in broken_off(lambda: results.end_of(keys, done.job, deadline=time.monotonic() + 60)):
        assert threads._leader is None
        assert other._sleeps.acquire(blocking=False) or not led
        assert list(threads._waiting) == [other.place]
        led.clear()
    results.close()


def test_whoever_waits_next_is_told(app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads_room, "ASK_AGAIN_S", 3_600.0)
    double = doubling(app, queue)
    done = double.enqueue_sync(1)
    work_off(app, queue)

    def remove(handle: Handle[int]) -> None:
        until_watched_sync(app, handle)
        app.blocking_jobs(queue).remove(handle.job)

    for place in broken_off(lambda: done.result_sync(timeout=60)):
        handle = double.enqueue_sync(place)

        remover = threading.Thread(target=remove, args=(handle,))
        remover.start()
        with pytest.raises(ResultGone):
            handle.result_sync(timeout=20)
        remover.join()


PACKING = """
import signal
from echomq.resp.connection import pack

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
    run_silent("-c", PACKING)
