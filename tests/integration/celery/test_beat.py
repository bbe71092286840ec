"""Periodic tasks are sent once per tick, whichever processes take part."""

import json
import os
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
from celery.beat import PersistentScheduler, Scheduler, Service
from celery.exceptions import ImproperlyConfigured
from celery.schedules import crontab, solar

from echomq.contrib.celery import beat
from echomq.contrib.celery.transport import Channel
from echomq.dashboard import Dashboard
from tests.support.celery import PROJECT, CeleryProject, celery_project
from tests.support.cli import cli
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until
from tests.support.web import asgi_client

START = datetime(2026, 3, 1, 0, 0, 30, tzinfo=UTC)
MINUTE, DAY = timedelta(minutes=1), timedelta(days=1)


class Killed(BaseException):
    """Ends a step as abruptly as a signal does."""


class Fleet:
    """Candidates that are stepped by hand, on a manual clock."""

    def __init__(self, project: CeleryProject) -> None:
        self.project = project
        self.now = START
        self.scheduler_class: Any = PersistentScheduler
        self._rank = 1000

    def schedule(self, **schedules: object) -> None:
        self.project.celery.conf.beat_schedule = {
            name: {"task": "shop.total", "schedule": schedule, "args": [name], "options": {"queue": "ticks"}}
            for name, schedule in schedules.items()
        }

    def start(self) -> beat.Beat:
        self._rank += 1
        service = Service(self.project.celery, scheduler_cls=self.scheduler_class)
        candidate = beat.Beat(self.project.mq, service, rank=self._rank)
        candidate.step()
        return candidate

    def advance(self, duration: timedelta, *candidates: beat.Beat) -> list[str]:
        self.now += duration
        for candidate in candidates * 2:
            candidate.step()
        return sent(self.project)


def sent(project: CeleryProject) -> list[str]:
    """Return the first argument of each task that was sent so far."""
    jobs = project.mq.inspector().jobs("queue:ticks state:pending", limit=100).jobs
    return sorted(str((job.record.display_arguments or {}).popitem()[1]).strip("[]'") for job in jobs)


@pytest.fixture
def project(server: RealServer) -> Iterator[CeleryProject]:
    server.execute("FLUSHALL")
    with celery_project(server, result_backend=None, broker_transport_options={"beat": True}) as project:
        yield project


@pytest.fixture
def fleet(project: CeleryProject, monkeypatch: pytest.MonkeyPatch) -> Fleet:
    fleet = Fleet(project)
    project.celery.conf.result_expires = None
    monkeypatch.setattr(project.celery, "now", lambda: fleet.now)
    clock = SimpleNamespace(monotonic=lambda: fleet.now.timestamp() - START.timestamp(), time_ns=time.time_ns)
    monkeypatch.setattr(beat, "time", clock)
    monkeypatch.setattr(beat, "_TERM_S", 3600)
    fleet.schedule(minutely=60)
    return fleet


def test_each_tick_is_sent_once(fleet: Fleet) -> None:
    candidates = [fleet.start() for _ in range(3)]
    assert [len(fleet.advance(MINUTE / 2, *candidates)) for _ in range(5)] == [0, 1, 1, 2, 2]


def test_crontab_needs_both_days_to_match(fleet: Fleet) -> None:
    fleet.schedule(unlucky=crontab(0, 0, day_of_week="fri", day_of_month=13))
    leader = fleet.start()
    counts = [len(fleet.advance(DAY, leader)) for _ in range(45)]
    assert ((START + (counts.index(1) + 1) * DAY).day, counts[-1]) == (13, 1)  # April 13 is a Monday.


def test_crontab_accepts_a_step_that_native_schedules_refuse(fleet: Fleet) -> None:
    fleet.schedule(hourly=crontab(minute="*/120"))
    leader = fleet.start()
    assert [len(fleet.advance(60 * MINUTE, leader)) for _ in range(3)] == [1, 2, 3]


def test_solar_schedule(fleet: Fleet) -> None:
    fleet.schedule(sunrise=solar("sunrise", 0, 0))
    leader = fleet.start()
    assert [len(fleet.advance(DAY / 5, leader)) for _ in range(7)] == [0, 1, 1, 1, 1, 1, 2]


def test_deploys_neither_repeat_nor_postpone_a_tick(fleet: Fleet) -> None:
    old, counts = fleet.start(), []
    for _ in range(5):
        counts.append(len(fleet.advance(MINUTE / 2, old, new := fleet.start())))
        old.resign()
        old = new
    assert counts == [0, 1, 1, 2, 2]


def test_newest_worker_decides_the_schedule(fleet: Fleet) -> None:
    old = fleet.start()
    fleet.schedule(added=60)
    assert fleet.advance(MINUTE, old, fleet.start()) == ["added"]


@pytest.mark.parametrize("method", ["apply_entry", "reserve"], ids=["before the send", "after the send"])
def test_successor_completes_an_interrupted_tick(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    def kill(*_: object, **__: object) -> None:
        raise Killed

    leader = fleet.start()
    with monkeypatch.context() as patch:
        patch.setattr(Scheduler, method, kill)
        with pytest.raises(Killed):
            fleet.advance(MINUTE, leader)
    successor = fleet.start()
    assert [len(sent(fleet.project)), len(fleet.advance(MINUTE, successor))] == [1, 2]


def test_failed_send_is_repeated(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.schedule(daily=DAY)
    leader = fleet.start()
    with monkeypatch.context() as patch:
        patch.setattr(Channel, "basic_publish", None)
        assert fleet.advance(DAY, leader) == []
    assert fleet.advance(MINUTE, leader) == ["daily"]


def test_slow_send_does_not_postpone_the_next_tick(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    publish = Channel.basic_publish

    def publish_slowly(*args: Any, **kwargs: Any) -> None:
        fleet.now += MINUTE / 4
        publish(*args, **kwargs)

    monkeypatch.setattr(Channel, "basic_publish", publish_slowly)
    leader = fleet.start()
    assert [len(fleet.advance(START + tick * MINUTE - fleet.now, leader)) for tick in (1, 1.9, 2, 3)] == [1, 1, 2, 3]


def test_broken_schedule_does_not_block_the_others(fleet: Fleet) -> None:
    broken = crontab()
    broken.is_due = None
    fleet.schedule(broken=broken, minutely=60)
    assert fleet.advance(MINUTE, fleet.start()) == ["minutely"]


def test_last_runs_survive_an_empty_restart(fleet: Fleet, server: RealServer) -> None:
    follower, leader = fleet.start(), fleet.start()
    assert len(fleet.advance(MINUTE, follower, leader)) == 1
    server.restart()
    assert [len(fleet.advance(MINUTE / 2, follower, leader)) for _ in range(3)] == [0, 1, 1]


def test_subclass_of_the_persistent_scheduler_is_set_up_once_and_shares_its_runs(
    fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    set_ups = []

    def setup_schedule(scheduler: Any) -> None:
        set_ups.append(scheduler)
        PersistentScheduler.setup_schedule(scheduler)
        scheduler.add(name="own", task="shop.total", schedule=60, args=["own"], options={"queue": "ticks"})

    fleet.schedule()
    fleet.scheduler_class = type("Custom", (PersistentScheduler,), {"setup_schedule": setup_schedule})
    first, counts = fleet.start(), []
    for _ in range(2):
        counts.append(len(fleet.advance(MINUTE / 2, first, other := fleet.start())))
        other.close()
        counts.append(len(fleet.advance(MINUTE / 2, first)))
    assert (counts, len(set_ups), list(tmp_path.iterdir())) == ([0, 1, 1, 2], 3, [])


def check_worker(fleet: Fleet, *, embeds_beat: bool = False, **options: object) -> None:
    fleet.project.celery.conf.broker_transport_options = options
    worker = SimpleNamespace(app=fleet.project.celery, beat=embeds_beat, scheduler=None)
    beat.BackgroundBeat(worker).check_not_relied_on()


@pytest.mark.parametrize("has_stopped", [False, True])
def test_option_is_required_once_workers_have_run_the_schedule(fleet: Fleet, has_stopped: bool) -> None:
    check_worker(fleet)
    leader = fleet.start()
    if has_stopped:
        leader.close()

    with pytest.raises(ImproperlyConfigured, match="`beat`"):
        check_worker(fleet)
    check_worker(fleet, beat=True)
    check_worker(fleet, beat=False)
    check_worker(fleet, embeds_beat=True)
    fleet.schedule()
    check_worker(fleet)


@pytest.mark.parametrize("end", ["killed", "stopped", "failed"])
def test_option_is_not_required_after_celery_beat_has_run_the_schedule(fleet: Fleet, end: str) -> None:
    fleet.start().close()
    leader = beat.Beat(fleet.project.mq, Service(fleet.project.celery, scheduler_cls=Scheduler), rank=beat._BEAT_RANK)
    leader.step()
    if end == "stopped":
        leader.close()
    elif end == "failed":
        leader.step(lambda: 1 / 0)

    check_worker(fleet)
    assert (beat.read_status(fleet.project.celery, fleet.project.mq)[0] is not None) == (end == "killed")


@pytest.mark.slow
def test_only_celery_beat_sends_periodic_tasks_by_default(project: CeleryProject) -> None:
    entry = {"task": "elsewhere", "schedule": 0.02, "options": {"queue": "ticks"}}
    settings: dict[str, Any] = {"beat_schedule": {"often": entry}, "broker_transport_options": {}}
    election = partial(project.mq.shared().get_election, "celery-beat.shop")
    with project.worker("-Q", "celery", "-c", "1", "-l", "info", **settings) as worker:
        worker.wait_for_log("ready.")
        assert len(psutil.Process(worker.process.pid).children(recursive=True)) == 2  # The pool and the sidecar.
        assert worker.stop() == 0
    assert (election().rank, sent(project)) == (None, [])

    with project.run("-m", "celery", "-A", "shop:app", "beat", "-S", "celery.beat:Scheduler", **settings):
        wait_until(lambda: project.mq.jobs("ticks").counts()["pending"])
        assert election().leader


@pytest.mark.slow
def test_worker_without_the_option_exits_before_it_takes_a_task(fleet: Fleet) -> None:
    project = fleet.project
    project.celery.main = "shop"
    fleet.start().close()
    project.celery.send_task("shop.add", [1, 2])
    schedule = {"daily": {"task": "elsewhere", "schedule": 86_400}}
    with project.worker("-c", "1", beat_schedule=schedule, broker_transport_options={}) as worker:
        assert worker.process.wait(WAIT_TIMEOUT_S) == 1
        assert '"beat": True' in worker.log
    assert project.mq.jobs("celery").counts()["pending"] == 1


def test_cli_lists_the_entries(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "proj", SimpleNamespace(app=fleet.project.celery))
    fleet.advance(MINUTE, fleet.start())
    (row,) = cli("celery schedules proj:app --json").data["schedules"]
    assert (row["name"], row["runs"], datetime.fromisoformat(row["last_run_at"])) == ("minutely", 1, fleet.now)


def test_scheduler_with_its_own_loop_is_listed(fleet: Fleet) -> None:
    service = Service(fleet.project.celery, scheduler_cls=Scheduler)
    beat.Beat(fleet.project.mq, service, rank=1).step(service.scheduler.tick)
    assert list(beat.read_status(fleet.project.celery, fleet.project.mq)[1]) == ["minutely"]


async def test_dashboard_lists_the_entries(fleet: Fleet) -> None:
    fleet.advance(MINUTE, leader := fleet.start())
    async with asgi_client(Dashboard(fleet.project.mq, auth="none")) as client:
        page = (await client.get("/schedules")).text
        assert all(text in page for text in ("minutely", "shop.total", "Enabled"))
        leader.resign()
        assert "No scheduler" in (await client.get("/schedules")).text


@contextmanager
def celery_beat(project: CeleryProject, directory: Path, *flags: str) -> Iterator["subprocess.Popen[bytes]"]:
    command = [sys.executable, "-m", "celery", *flags, "-A", "periodic:app", "beat", "-s", str(directory / "schedule")]
    environ = {**os.environ, "CELERY_SETTINGS": json.dumps(project.settings)}
    with subprocess.Popen(command, cwd=PROJECT, env=environ) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pool", "has_schedule", "added"),
    [
        ("prefork", True, 2),
        pytest.param("prefork", False, 1, marks=pytest.mark.extended),
        pytest.param("threads", True, 1, marks=pytest.mark.extended),
    ],
)
def test_worker_adds_the_documented_number_of_processes(
    project: CeleryProject, pool: str, has_schedule: bool, added: int
) -> None:
    schedule = {"daily": {"task": "elsewhere", "schedule": 86_400}} if has_schedule else {}
    with project.worker("-Q", "celery", "--pool", pool, "-l", "info", beat_schedule=schedule) as worker:
        worker.wait_for_log("ready.")
        if has_schedule:
            wait_until(lambda: project.mq.shared().get_election("celery-beat.shop").leader)
        own = 2 if pool == "prefork" else 0
        assert len(psutil.Process(worker.process.pid).children(recursive=True)) == own + added


@pytest.mark.slow
def test_workers_and_celery_beat_share_the_ticks(
    project: CeleryProject, server: RealServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRIGGER", str(trigger := tmp_path / "trigger"))
    election = partial(project.mq.shared().get_election, "celery-beat.shop")

    def tick(number: int, *, after: str | None) -> str | None:
        wait_until(lambda: election().leader not in (None, after) and election().state)
        trigger.write_text(str(time.time()))
        wait_until(lambda: json.loads(election().state)["touched"]["runs"] == number)
        return election().leader

    with project.worker("--queues", "celery", target="periodic:app") as worker:
        leader = tick(1, after=None)
        with celery_beat(project, tmp_path):
            leader = tick(2, after=leader)
        server.execute("HSET", "{emq}:election:celery-beat.shop", "until", "0")  # Ends the killed leader's term.
        tick(3, after=leader)
        assert worker.stop() == 0
    assert len(sent(project)) == 3


@pytest.mark.slow
def test_quiet_celery_beat_joins_with_its_first_task(
    project: CeleryProject, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRIGGER", str(tmp_path / "trigger"))
    # Before Celery 5.7, an entry that is never due hides those with a longer interval, and `OnTouch` has 50 ms.
    entry = {"task": "elsewhere", "schedule": 0.02, "options": {"queue": "ticks"}}
    project.settings["beat_schedule"] = {"often": entry}
    with celery_beat(project, tmp_path, "--quiet"):
        wait_until(lambda: project.mq.jobs("ticks").counts()["pending"])
        assert project.mq.shared().get_election("celery-beat.shop").state


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scheduler", "command", "set_ups"),
    [
        ("FileScheduler", "beat", 1),
        ("FileScheduler", "--quiet beat", 1),
        ("FileScheduler", "worker -Q celery", 1),
        ("FileScheduler", "worker -Q celery --beat", 1),
        ("OtherScheduler", "beat", 1),
        ("OtherScheduler", "--quiet beat", 2),
    ],
)
def test_custom_scheduler_is_not_set_up_needlessly(
    project: CeleryProject, tmp_path: Path, scheduler: str, command: str, set_ups: int
) -> None:
    settings: dict[str, Any] = {
        "beat_schedule": {"often": {"task": "elsewhere", "schedule": 0.02, "options": {"queue": "ticks"}}},
        "beat_scheduler": f"schedulers:{scheduler}",
        "beat_schedule_filename": str(tmp_path / "schedule"),
    }
    with project.run("-m", "celery", "-A", "shop:app", *command.split(), **settings) as process:
        wait_until(lambda: project.mq.jobs("ticks").counts()["pending"] > 1)
        assert project.mq.shared().get_election("celery-beat.shop").leader
        assert process.stop() == 0
    assert len(project.events("set-up")) == set_ups
    wait_until(lambda: not project.mq.shared().get_election("celery-beat.shop").leader)


@pytest.mark.slow
def test_django_celery_beat(project: CeleryProject, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DATABASE", str(tmp_path / "db"))
    monkeypatch.setenv("CELERY_SETTINGS", json.dumps(project.settings))

    def call(function: str) -> None:
        subprocess.run([sys.executable, "periodic_tables.py", function], cwd=PROJECT, check=True)

    def select(columns: str, where: str) -> list[Any]:
        with closing(sqlite3.connect(tmp_path / "db", timeout=60)) as database:
            query = f"SELECT {columns} FROM django_celery_beat_periodictask WHERE {where} ORDER BY name"
            return [value for (value,) in database.execute(query)]

    call("set_up")
    with project.worker("--queues", "celery", target="periodic_tables:app"):
        wait_until(lambda: len(select("name", "total_run_count")) >= 3)
        first_seen = select("last_run_at", "name = 'from code'")
        with project.worker("--queues", "celery", "-l", "info", target="periodic_tables:app") as second:
            second.wait_for_log("now sends the periodic tasks")
            call("edit")
            ran = ["Asia/Tokyo", "interval", "not started", "started"]
            wait_until(lambda: select("name", "total_run_count = 1 AND NOT one_off") == ran)
            wait_until(lambda: select("name", "NOT enabled") == ["clocked", "disabled", "expired"])
    assert select("name", "last_run_at > datetime('now', '-1 hour') AND total_run_count AND NOT one_off") == ran
    assert sent(project) == sorted([*ran, "clocked"])
    assert select("last_run_at", "name = 'from code'") == first_seen != [None]


@pytest.mark.slow
def test_schedule_recovers_from_a_lost_database_connection(
    project: CeleryProject, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE", str(tmp_path / "db"))
    with project.run("periodic_tables.py", "lose_connection") as worker:
        worker.wait_for_log("closed database")
        wait_until(lambda: sent(project))


@pytest.mark.slow
def test_embedded_beat_does_not_outlive_its_worker(project: CeleryProject, tmp_path: Path) -> None:
    entry = {"task": "elsewhere", "schedule": 0.5, "options": {"queue": "ticks"}}
    with project.worker(
        "-Q", "celery", "--beat", "-s", str(tmp_path / "schedule"), beat_schedule={"a": entry}
    ) as worker:
        wait_until(lambda: project.mq.shared().get_election("celery-beat.shop").leader)
        wait_until(lambda: project.events("worker"))
        worker.process.kill()
        wait_until(lambda: not project.mq.shared().get_election("celery-beat.shop").leader)
