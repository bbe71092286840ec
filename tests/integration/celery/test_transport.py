"""What a Celery producer stores, and how its settings select the server."""

import pickle
import ssl
from collections.abc import Iterator
from typing import Any
from uuid import UUID

import pytest
from celery import Celery
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

from echomq import ConnectionOptions, EchoMQ, EnqueueRequest, JobRecord, JobState, Middleware, Task
from echomq.app import state_of
from echomq.contrib.celery import Transport, internals
from echomq.contrib.celery.broker import BrokerOptions, build_url
from echomq.contrib.celery.jobs import read_arguments
from echomq.contrib.celery.transport import _find_celery
from echomq.errors import InvalidOptionError, JobTimeoutError, OutcomeUnknownError
from echomq.protocol import Claimed
from tests.support.celery import CeleryProject, celery_project
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import run_python


@pytest.fixture
def project(server: RealServer) -> Iterator[CeleryProject]:
    server.execute("FLUSHALL")
    with celery_project(server, result_backend=None) as project:
        yield project


def claim_all(mq: EchoMQ, queue: str = "celery") -> list[dict[str, Any]]:
    """Return the arguments of the ready jobs, in the order in which they would run."""
    found = []
    while isinstance(job := mq.jobs(queue).consumer.claim(lease_ms=60_000), Claimed):
        record = JobRecord(job_id=job.job_id, queue=queue, state=JobState.ACTIVE, payload=job.payload)
        found.append(dict(record.arguments or {}))
    return found


def test_job_shows_the_id_and_arguments_of_a_pickled_message(project: CeleryProject) -> None:
    result = project.celery.send_task("shop.add", (1,), {"b": 2}, serializer="pickle")
    (job,) = claim_all(project.mq)
    assert (job["celery_id"], job["args"], job["kwargs"]) == (result.id, "(1,)", "{'b': 2}")


@pytest.mark.parametrize("options", [{"serializer": "json"}, {"serializer": "pickle", "compression": "zlib"}])
def test_enqueue_hook_sees_the_arguments_of_the_celery_task(
    project: CeleryProject, server: RealServer, options: dict[str, str]
) -> None:
    seen: list[object] = []

    class Record(Middleware):
        def on_enqueue(self, request: EnqueueRequest) -> None:
            seen.append(request.arguments)

    with EchoMQ(server.url) as app:
        app.add_middleware(Record())
        celery = project.celery
        celery.conf.broker_transport_options = {"app": app}

        @celery.task(name="consume", bind=True, shared=False)  # type: ignore[untyped-decorator]
        def consume(self: object, scan: UUID, pages: int) -> None: ...

        consume.apply_async((UUID(int=1),), {"pages": 2}, **options)
        celery.send_task("unknown", (1,), {"pages": 2}, **options)
    assert seen == [{"scan": UUID(int=1), "pages": 2}, {"*": [1], "pages": 2}]


@pytest.mark.parametrize(("higher_first", "order"), [(False, ["0", "3", "9"]), (True, ["9", "3", "0"])])
def test_priority_order(project: CeleryProject, higher_first: bool, order: list[str]) -> None:
    project.celery.conf.broker_transport_options = {"higher_priority_first": higher_first}
    for priority in (3, 9, 0):
        project.celery.send_task("shop.add", priority=priority, task_id=str(priority))
    assert [job["celery_id"] for job in claim_all(project.mq)] == order


def test_delayed_task_waits_on_the_server_until_it_is_purged(project: CeleryProject) -> None:
    project.celery.send_task("shop.add", countdown=3600)
    assert project.mq.jobs("celery").counts(["schedule"])["schedule"] == 1
    assert project.celery.control.purge() == 1


def test_topic_exchange_uses_the_configured_bindings(project: CeleryProject) -> None:
    events = Exchange("events", "topic")
    project.celery.conf.task_queues = [Queue(name, events, key) for name, key in [("all", "#"), ("eu", "eu.*")]]
    project.celery.conf.task_default_queue = "all"
    for key in ("eu.paid", "us.paid"):
        project.celery.send_task("shop.add", exchange="events", routing_key=key)
    assert [len(claim_all(project.mq, queue)) for queue in ("all", "eu")] == [2, 1]
    with pytest.raises(LookupError):
        project.celery.send_task("shop.add", exchange="other", routing_key="eu.paid")


def test_protocol_1_is_refused(project: CeleryProject, server: RealServer) -> None:
    project.celery.conf.task_protocol = 1
    with pytest.raises(InvalidOptionError):
        project.celery.send_task("shop.add")
    assert server.execute("LLEN", "celery") == b":0\r\n"


def test_sent_event_is_no_job(project: CeleryProject) -> None:
    project.celery.conf.task_send_sent_event = True
    project.celery.send_task("shop.add")
    assert len(claim_all(project.mq)) == 1


def test_eager_mode_needs_no_server() -> None:
    celery = Celery(broker="unix:///nonexistent.sock", set_as_current=False)
    celery.conf.update(broker_transport=Transport, task_always_eager=True)

    @celery.task(shared=False)  # type: ignore[untyped-decorator]
    def double(n: int) -> int:
        return 2 * n

    assert double.delay(2).get() == 4


def test_memory_url_keeps_the_transport_of_kombu() -> None:
    celery = Celery(broker="memory://", set_as_current=False)
    celery.conf.broker_transport = Transport
    celery.send_task("shop.add", queue="in-memory")
    with celery.connection_for_read() as connection:
        assert connection.default_channel.basic_get("in-memory", no_ack=True).headers["task"] == "shop.add"


def test_control_command_ignores_an_application_in_memory(
    project: CeleryProject, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = Celery(broker="memory://", set_as_current=False)
    other.conf.broker_transport = Transport
    monkeypatch.setattr(internals, "active_apps", lambda: [other, project.celery])
    assert _find_celery(project.celery.connection_for_write().transport.app) is project.celery


def test_message_survives_the_task_defaults_of_an_application(project: CeleryProject, server: RealServer) -> None:
    with EchoMQ(server.url, task_defaults={"encoding": "msgpack", "compression": "zlib"}) as mq:
        project.celery.conf.broker_transport_options = {"app": mq}
        result = project.celery.send_task("shop.add", ("text" * 1000,))
        job = mq.jobs("celery").consumer.claim(lease_ms=60_000)
    assert isinstance(job, Claimed)
    assert (read_arguments(job.payload) or {})["celery_id"] == result.id


@pytest.mark.slow
def test_threads_and_forks_share_a_producer(project: CeleryProject) -> None:
    script = f"""
import os
from concurrent.futures import ThreadPoolExecutor
from celery import Celery
app = Celery()
app.conf.update({project.settings!r})
app.send_task("shop.add")
pid = os.fork()
with ThreadPoolExecutor(4) as pool:
    list(pool.map(app.send_task, ["shop.add"] * 20))
if pid:
    assert os.wait()[1] == 0
"""
    run_python("-W", "ignore", "-c", script)
    assert len({job["celery_id"] for job in claim_all(project.mq)}) == 41


def test_kombu_does_not_repeat_a_send_that_may_have_arrived(
    project: CeleryProject, monkeypatch: pytest.MonkeyPatch
) -> None:
    enqueue = Task.enqueue

    def lose_reply(task: Any, **arguments: Any) -> None:
        enqueue(task, **arguments)
        raise OutcomeUnknownError.__new__(OutcomeUnknownError)

    monkeypatch.setattr(Task, "enqueue", lose_reply)
    with pytest.raises(OperationalError):
        project.celery.send_task("shop.add")
    assert len(claim_all(project.mq)) == 1


@pytest.mark.parametrize("error", [InvalidOptionError("lease", -1, "positive"), JobTimeoutError("late")], ids=repr)
def test_errors_survive_the_pickling_of_a_pool(error: Exception) -> None:
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


@pytest.mark.slow
def test_sends_are_refused_while_the_server_accepts_no_writes() -> None:
    with valkey_server(exclusive=True) as own_server, celery_project(own_server, result_backend=None) as project:
        project.celery.send_task("shop.add")
        with project.celery.connection_for_write() as connection:
            state_of(connection.transport.app).session.retry_timeout_s = 0
        own_server.execute("CONFIG", "SET", "min-replicas-to-write", "1")
        with pytest.raises(OperationalError):
            project.celery.send_task("shop.add")
        own_server.execute("CONFIG", "SET", "min-replicas-to-write", "0")
        own_server.execute("CLIENT", "PAUSE", "30000", "WRITE")
        with pytest.raises(OperationalError, match="still unavailable"):
            project.celery.send_task("shop.add")
        own_server.execute("CLIENT", "UNPAUSE")


@pytest.mark.slow
def test_first_send_of_a_producer_gives_up_on_a_paused_server() -> None:
    with (
        valkey_server(exclusive=True) as own_server,
        EchoMQ(own_server.url, connection=ConnectionOptions(reply_timeout=1)) as app,
        celery_project(own_server, result_backend=None) as project,
    ):
        project.celery.conf.broker_transport_options = {"app": app}
        state_of(app).session.retry_timeout_s = 0
        own_server.execute("CLIENT", "PAUSE", "60000", "WRITE")
        with pytest.raises(OperationalError):
            project.celery.send_task("shop.add", retry=False)
        with pytest.raises(OperationalError, match="still unavailable"):
            project.celery.send_task("shop.add", queue="undeclared", retry=False)
        own_server.execute("CLIENT", "UNPAUSE")


def test_send_stores_the_binding_of_its_queue(project: CeleryProject) -> None:
    project.celery.send_task("shop.add", queue=Queue("mail", Exchange("shop", "topic"), "mail"))
    with project.celery.connection_for_write() as other:
        assert [queue for *_, queue in other.default_channel.get_table("shop")] == ["mail"]


def test_unreachable_server_raises_the_error_of_kombu() -> None:
    celery = Celery(broker="unix:///nonexistent.sock", set_as_current=False)
    celery.conf.update(broker_transport=Transport, broker_transport_options={"max_retries": 0})
    with pytest.raises(OperationalError):
        celery.send_task("shop.add", retry=False)


@pytest.mark.parametrize(
    ("settings", "url"),
    [
        ({"broker_url": "rediss://:pw@host:1/2?ssl_cert_reqs=none"}, "rediss://:pw@host:1/2?ssl_cert_reqs=none"),
        ({"broker_url": "redis://host", "broker_password": "p/w"}, "redis://:p%2Fw@host"),
        (
            {"broker_url": "redis://host", "broker_use_ssl": {"ssl_cert_reqs": ssl.CERT_NONE, "ssl_keyfile": None}},
            "valkeys://host?ssl_cert_reqs=none",
        ),
        (
            {
                "broker_url": "sentinel://:pw@a:1/3;sentinel://:pw@b:2/3",
                "broker_transport_options": {"master_name": "main", "sentinel_kwargs": {"password": "s"}},
            },
            "sentinel://:pw@a:1,b:2/3?sentinel_password=s&master_name=main",
        ),
        ({"broker_url": "cluster://a:1;cluster://b:2", "broker_use_ssl": True}, "valkeys+cluster://a:1,b:2"),
    ],
)
def test_broker_settings_become_a_url(settings: dict[str, Any], url: str) -> None:
    celery = Celery(set_as_current=False)
    celery.conf.update(settings, broker_transport=Transport)
    connection = celery.connection_for_write().clone()
    assert build_url(connection, BrokerOptions.parse(connection.transport_options)) == url
    EchoMQ(url)
