"""What a browser gets from `JobHandle.events` and `to_sse`."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from datetime import date
from typing import Any

import pytest

from echomq import Context, EchoMQ, Worker
from echomq.connector.options import ConnectionOptions
from echomq.errors import EchoMQError
from echomq.features.events import job_stream
from tests.integration.engine.helpers import claim_one, define_double
from tests.support.proxy import fault_proxy
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until

Browser = Callable[..., Iterator[dict[str, Any]]]


def parse(event: str) -> dict[str, Any]:
    line, *end = event.splitlines()
    assert (line[:6], end) == ("data: ", [""])
    fields: dict[str, Any] = json.loads(line[6:], parse_constant=pytest.fail)
    return fields


@pytest.fixture
def web(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[EchoMQ]:
    monkeypatch.setattr(job_stream, "_POLL_INTERVAL_S", 0.01)
    with closing(EchoMQ(server.url)) as app:
        yield app


@pytest.fixture(params=["sync", "async"])
def browser(request: pytest.FixtureRequest) -> Iterator[Browser]:
    """Opens a stream as the documented views do, and yields the data of its events."""

    def read_sync(app: EchoMQ, job_id: str, keepalive: float | None = None) -> Iterator[dict[str, Any]]:
        return (parse(event.to_sse()) for event in app.handle(job_id).events(keepalive=keepalive))

    def read_async(app: EchoMQ, job_id: str, keepalive: float | None = None) -> Iterator[dict[str, Any]]:
        body = (event.to_sse() async for event in app.handle(job_id).aevents(keepalive=keepalive))
        while event := asyncio.run_coroutine_threadsafe(read_next(body), loop).result(WAIT_TIMEOUT_S):
            yield parse(event)

    async def read_next(body: AsyncIterator[str]) -> str | None:
        return await anext(body, None)

    with asyncio.Runner() as runner:
        loop, stop = runner.get_loop(), asyncio.Event()
        thread = threading.Thread(target=loop.run_until_complete, args=(stop.wait(),))
        thread.start()
        yield read_sync if request.param == "sync" else read_async
        loop.call_soon_threadsafe(stop.set)
        thread.join()


@pytest.mark.parametrize("fails", [False, True])
def test_browser_gets_the_current_state_whenever_it_connects(
    web: EchoMQ, queue: str, browser: Browser, fails: bool
) -> None:
    may_end = threading.Event()

    @web.task(queue=queue, max_attempts=1)
    async def load(ctx: Context, password: str) -> None:
        await ctx.aprogress(0.5, "one\r\n\ndata: two\u2028", {"day": date(2030, 1, 2), "rate": float("nan")})
        await asyncio.to_thread(may_end.wait, WAIT_TIMEOUT_S)
        if fails:
            raise ValueError(password)

    job_id = load.enqueue("hunter2").job_id
    early = browser(web, job_id)
    empty = {"fraction": None, "message": None, "data": None}
    assert next(early) == {"type": "status", "state": "pending", "attempts": 0, "done": False, **empty}
    report = {"fraction": 0.5, "message": "one\r\n\ndata: two\u2028", "data": {"day": "2030-01-02", "rate": "nan"}}
    with Worker(web):
        assert next(event for event in early if event["type"] == "progress") == {"type": "progress", **report}
        reconnected = browser(web, job_id)
        assert next(reconnected) == {"type": "status", "state": "active", "attempts": 1, "done": False, **report}
        may_end.set()
        final = {"type": "status", "state": "dead" if fails else "completed", "attempts": 1, "done": True, **report}
        assert [list(early)[-1], *reconnected] == [final, final]
    assert list(browser(web, job_id)) == [final]


def test_lost_report_arrives_once_and_keepalives_repeat_the_latest(
    server: RealServer, web: EchoMQ, queue: str, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_stream, "_REFRESH_INTERVAL_MS", 10)
    job_id, jobs = define_double(web, queue).enqueue(1).job_id, web.jobs(queue)
    claim_one(web, queue)
    quiet, kept_alive = browser(web, job_id), browser(web, job_id, keepalive=0.001)
    assert next(quiet) == next(kept_alive) == next(kept_alive)

    server.execute("HSET", jobs.keys.job(job_id).decode(), "progress", '{"fraction":0.25}')  # Publishes nothing.
    assert next(quiet) == {"type": "progress", "fraction": 0.25, "message": None, "data": None}
    for report in (b'{"fraction":0.25}', b'{"fraction":0.75}'):
        jobs.consumer.update_progress(job_id, report)

    assert next(quiet)["fraction"] == 0.75
    assert next(event for event in kept_alive if event["fraction"] == 0.75)
    assert next(event for event in kept_alive if event["type"] == "status")["fraction"] == 0.75


def test_browser_that_leaves_frees_its_subscription(
    server: RealServer, web: EchoMQ, queue: str, browser: Browser
) -> None:
    def count_subscribers() -> int:
        return int(server.execute("PUBSUB", "NUMSUB", web.jobs(queue).keys.events.decode()).rsplit(b":", 1)[1])

    events = browser(web, define_double(web, queue).enqueue(1).job_id)
    next(events)
    assert count_subscribers() == 1
    del events
    wait_until(lambda: count_subscribers() == 0)


@pytest.mark.slow
def test_keepalives_continue_during_an_outage(server: RealServer, queue: str, browser: Browser) -> None:
    options = ConnectionOptions(connect_timeout=0.2, reply_timeout=0.2)
    with fault_proxy(server.unix_path) as proxy, closing(EchoMQ(proxy.url, connection=options)) as web:
        job = define_double(web, queue).enqueue(1)
        events = browser(web, job.job_id, keepalive=0.001)
        first = next(events)
        proxy.black_hole()
        assert next(events) == first
        with pytest.raises(EchoMQError):  # A new stream has no status to repeat.
            next(browser(web, job.job_id, keepalive=0.001))
        proxy.restore()
        with closing(EchoMQ(server.url)) as operator:
            operator.jobs(queue).cancel(job.job_id)
        assert list(events)[-1]["state"] == "cancelled"
