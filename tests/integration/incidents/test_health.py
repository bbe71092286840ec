"""Trouble is never green, and every view of a queue agrees on it."""

import asyncio

import pytest
from prometheus_client import CollectorRegistry

from echomq import EchoMQ, Fail, Limit, Worker
from echomq._utils.clock import SYSTEM_CLOCK
from echomq.app import state_of
from echomq.observability.prometheus import QueueCollector
from echomq.protocol.monitoring.calls import check_continuity
from echomq.testing import memory_app
from tests.simulator.fleet import Fleet, run_fleet
from tests.support.cli import cli
from tests.support.servers import RealServer
from tests.support.topologies import wait_until


def fail() -> None:
    raise Fail("broken")


def problems(app: EchoMQ) -> set[str]:
    return {finding.code for finding in app.inspector().health("default") if finding.is_problem}


def test_all_views_show_a_problem(app: EchoMQ) -> None:
    app.task(fail).enqueue()
    app.jobs("mail").set_limits(max_backlog=1)
    (registry := CollectorRegistry()).register(collector := QueueCollector(app, timeout=60))
    labels = {"queue": "mail", "code": "backlog_full", "level": "problem"}
    assert registry.get_sample_value("echomq_queue_finding", labels) == 1
    collector.close()
    assert "backlog full" in cli("top --once").stdout
    checks = cli("doctor --json", code=1).data["checks"]
    assert ("problem", "backlog_full") in [(check["level"], check["facts"].get("code")) for check in checks]


def test_wait_becomes_a_problem_unless_the_queue_is_paused() -> None:
    with memory_app() as test:
        assert test.app.inspector().health("default") == []
        test.app.task(fail).enqueue()
        assert problems(test.app) == set()
        test.clock.advance(900)
        assert problems(test.app) == {"no_workers", "long_wait"}
        test.app.jobs("default").pause()
        assert problems(test.app) == set()


def test_dead_job_that_holds_back_its_key() -> None:
    with memory_app() as test:
        test.app.task(limit=Limit(ordered=True))(fail).enqueue_many([(), ()])
        test.drain(raise_errors=False)
        test.clock.advance(900)
        assert "order_blocked" in problems(test.app)


def test_failing_jobs(app: EchoMQ) -> None:
    app.task(queue="default")(fail).enqueue_many([()] * 5)
    with Worker(app) as worker:
        wait_until(lambda: worker.stats.dead == 5)
    assert problems(app) == {"jobs_failing"}


@pytest.mark.slow
@pytest.mark.usefixtures("refreeze_gc")
def test_hung_job_and_the_schedule_that_it_holds_back() -> None:
    async def scenario(fleet: Fleet) -> None:
        (task,), inspector = fleet.tasks, fleet.app.ainspector()
        await fleet.start_workers(1)
        await task.aenqueue(400)
        await fleet.app.aschedule("sync", task.message(86_400), every=30, overlaps=False)
        await asyncio.sleep(700)
        assert [(found.code, found.is_problem) for found in await inspector.health("q0")] == [
            ("schedule_skipping", True)
        ]
        await asyncio.sleep(150)
        assert [found.code for found in await inspector.health("q0")] == ["hung_job", "schedule_skipping"]

    run_fleet(1, scenario)


@pytest.mark.parametrize(("limit", "active"), [(Limit(concurrency=2), 2), (Limit(ordered=True), 1)])
@pytest.mark.usefixtures("refreeze_gc")
@pytest.mark.slow
def test_jobs_that_the_limit_of_their_task_holds_back_are_not_runnable(limit: Limit, active: int) -> None:
    async def scenario(fleet: Fleet) -> None:
        await fleet.tasks[0].aenqueue_many([(3600,)] * 50)
        await fleet.start_workers(1)
        assert ((await fleet.app.ainspector().backlog("q0")).runnable, fleet.running) == (0, active)

    run_fleet(1, scenario, limit)


def test_loss_is_marked_once_even_if_a_new_worker_comes_first(app: EchoMQ, own_server: RealServer) -> None:
    def check(seen_ms: int) -> tuple[int, int | None]:
        return state_of(app).session.sync.run(check_continuity(None, seen_ms))

    first, second = check(0)[0], check(0)[0]
    assert (check(first)[1], state_of(app).backend.sync.marks()) == (None, [])
    own_server.execute("FLUSHALL")
    wait_until(lambda: SYSTEM_CLOCK.unix_ms() > second)

    assert [check(seen_ms)[1] for seen_ms in (0, first, second)] == [None, 0, 0]
    assert len(state_of(app).backend.sync.marks()) == 1
    assert problems(app) == {"data_lost"}


def test_short_loss_is_noticed_although_a_surviving_call_comes_first(app: EchoMQ, own_server: RealServer) -> None:
    def check(seen_ms: int) -> tuple[int, int | None]:
        return state_of(app).session.sync.run(check_continuity(None, seen_ms))

    kept = check(0)[0]
    own_server.execute("SAVE")
    lost = check(kept)[0]
    own_server.kill()
    own_server.start()
    wait_until(lambda: state_of(app).backend.sync.marks() == [] and SYSTEM_CLOCK.unix_ms() > lost)

    assert [check(seen_ms)[1] for seen_ms in (kept, lost)] == [None, kept]


def test_full_server_is_a_problem_and_still_lists_its_workers(app: EchoMQ, own_server: RealServer) -> None:
    app.task(fail)
    own_server.execute("CONFIG", "SET", "maxmemory", "1")
    with Worker(app):
        wait_until(lambda: app.inspector().workers())
        assert problems(app) == {"server_full"}
