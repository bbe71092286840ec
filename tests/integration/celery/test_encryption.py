"""Encryption of Celery's tasks, and of the messages that kombu carries."""

import base64
import json
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from typing import Any

import pytest
import redis
from celery import Celery, chain
from celery.exceptions import SecurityError
from kombu import Connection, Exchange, Queue

from echomq import EchoMQ
from echomq.contrib.celery import broker
from echomq.contrib.celery.beat import read_status
from echomq.contrib.celery.migration import Migration, find_app
from echomq.contrib.celery.revocation import is_revoked
from echomq.errors import InvalidOptionError
from tests.support.celery import celery_project
from tests.support.search import find_jobs
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until

MARKER = "AdaLovelace1815"
KEY, OTHER_KEY, HASH = "k" * 32, "o" * 32, "hash:" + "h" * 32
KEYS = f"{KEY},{HASH}"
TRANSPORT = "echomq.contrib.celery:Transport"


@pytest.fixture(scope="module")
def shared_server() -> Iterator[RealServer]:
    with valkey_server(tcp=True, exclusive=True) as started:
        started.execute("CONFIG", "SET", "rdbcompression", "no")
        yield started


@pytest.fixture
def url(shared_server: RealServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URL of an empty server. Closes the applications that the transport has created."""
    shared_server.execute("FLUSHALL")
    apps: list[EchoMQ] = []

    def create(*args: Any, **kwargs: Any) -> EchoMQ:
        apps.append(EchoMQ(*args, **kwargs))
        return apps[-1]

    monkeypatch.setattr(broker, "EchoMQ", create)
    yield f"redis://127.0.0.1:{shared_server.port}"
    broker.create_app.cache_clear()
    for app in apps:
        app.close()


def has_marker(data: bytes) -> bool:
    """Also find it in base64, at each of the three alignments."""
    forms = [base64.b64encode(MARKER[start : start + 12].encode()) for start in range(3)]
    return any(form in data for form in [MARKER.encode(), *forms])


def read_data(url: str) -> bytes:
    with redis.Redis.from_url(url) as client, client.pipeline() as pipeline:
        for key in client.scan_iter():
            pipeline.echo(key).dump(key)
        return b"".join(filter(None, pipeline.execute()))


@contextmanager
def record_commands(server: RealServer) -> Iterator[list[bytes]]:
    """Yield a list that has all commands once the block has ended, including those of scripts."""
    commands: list[bytes] = []
    with socket.create_connection(("127.0.0.1", server.port or 0)) as sock, sock.makefile("rb") as lines:
        sock.sendall(b"MONITOR\r\n")
        assert lines.readline() == b"+OK\r\n"
        with ThreadPoolExecutor() as pool:
            reading = pool.submit(commands.extend, lines)
            try:
                yield commands
            finally:
                sock.sendall(b"QUIT\r\n")
        reading.result()


def connect(url: str, keys: str | None) -> Connection:
    return Connection(url, transport=TRANSPORT, transport_options={"encryption_keys": keys})


def create_celery(url: str, keys: str | None) -> Celery:
    settings = {"broker_url": url, "broker_transport": TRANSPORT, "broker_transport_options": {"encryption_keys": keys}}
    return Celery(set_as_current=False, changes=settings)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [KEYS, None], ids=["encrypted", "plain"])
def test_data_reaches_the_server_only_without_encryption(shared_server: RealServer, url: str, keys: str | None) -> None:
    settings = {
        "broker_url": url,
        "broker_transport_options": {"encryption_keys": keys, "beat": True},
        "result_backend": "rpc://",
        "task_send_sent_event": True,
        "patient": MARKER,
    }
    events: list[dict[str, Any]] = []
    with (
        record_commands(shared_server) as commands,
        celery_project(shared_server, **settings) as project,
        project.celery.connection_for_read() as connection,
    ):
        celery, mq = project.celery, find_app(project.celery)
        receiver = celery.events.Receiver(connection, handlers={"*": events.append})

        def has_events(*kinds: str) -> bool:
            with suppress(TimeoutError):
                while True:
                    listener.drain_events(timeout=0.05)
            return {event["type"] for event in events if MARKER in str(event)} >= {f"task-{kind}" for kind in kinds}

        with (
            receiver.consumer_context(wakeup=False) as (listener, _, _),
            project.worker("-E", "-Psolo", target="clinic:app") as worker,
        ):
            has_events()  # Subscribes.
            echo = celery.signature("clinic.echo")
            later = echo.clone([MARKER]).apply_async(countdown=3600)
            assert chain(echo.clone([MARKER]), echo.clone()).delay().get(WAIT_TIMEOUT_S) == MARKER
            with pytest.raises(ValueError, match=f"{MARKER} {MARKER} {MARKER}"):
                project.call("clinic.fail", MARKER, kwargs={"note": MARKER}, headers={"ward": MARKER})

            celery.control.revoke("revoked")
            celery.control.revoke_by_stamped_headers({"patient": MARKER})
            celery.send_task("clinic.echo", [MARKER], task_id="revoked")
            stamped = echo.clone([MARKER])
            stamped.stamp(patient=MARKER)
            stamped.delay()
            wait_until(lambda: sum("celery-died-at" in job.headers for job in find_jobs(mq, "state:dead")) == 1)
            wait_until(lambda: sum("celery-died-at" in job.headers for job in find_jobs(mq, "state:cancelled")) == 2)
            wait_until(lambda: has_events("sent", "received", "succeeded", "retried", "failed"))

            inspect = celery.control.inspect(timeout=WAIT_TIMEOUT_S, limit=1)
            ((scheduled,),) = inspect.scheduled().values()
            assert (scheduled["request"]["id"], scheduled["request"]["args"]) == (later.id, [MARKER])
            shown = [inspect.conf(), inspect.report(), inspect.stats(), worker.sidecar.cmdline(), worker.log]
            assert KEY not in str(shown)

            clinic = Celery("clinic", set_as_current=False)
            wait_until(lambda: read_status(clinic, mq)[1])
            assert MARKER in read_status(clinic, mq)[1]["visit"].schedule
            assert (read_status(clinic, project.mq)[1]["visit"].schedule == "[encrypted]") == bool(keys)
        assert has_marker(read_data(url)) == (not keys)
    leaks = [command for command in commands if has_marker(command)]
    if keys:
        assert leaks == []
    else:
        for route in (b"celeryev", b'"/0.celery.pidbox', b"reply.celery.pidbox", b"correlation_id"):
            assert any(route in command for command in leaks), route


@pytest.mark.slow
def test_worker_defers_a_task_without_its_key_and_buries_an_altered_one(shared_server: RealServer, url: str) -> None:
    settings = {"broker_url": url, "broker_transport_options": {"encryption_keys": KEYS}, "result_backend": None}
    with celery_project(shared_server, **settings, patient="") as project:
        mq, other_keys = find_app(project.celery), f"{OTHER_KEY},{HASH}"
        task_id = project.celery.send_task("clinic.echo", [MARKER]).id
        with create_celery(url, other_keys) as other:
            other.send_task("clinic.echo", [MARKER], countdown=3600)
        (delayed,) = find_jobs(project.mq, "state:scheduled")
        altered = json.loads(delayed.payload or b"") | {"task": "clinic.fail"}
        altered_id = project.mq.jobs("celery").enqueue(json.dumps(altered).encode()).job_id

        options = {"encryption_keys": other_keys}
        with project.worker("-Psolo", target="clinic:app", broker_transport_options=options) as worker:
            worker.wait_for_log("Cannot decode payload of task clinic.echo: it is encrypted with key")
            wait_until(lambda: find_jobs(mq, "state:dead"))
            wait_until(lambda: project.celery.control.ping(timeout=0.05) or "Skipping messages" in worker.log)
            assert worker.stop() == 0
        (deferred,) = find_jobs(mq, f"external_id:{task_id}")
        assert deferred.state in ("delayed", "pending")  # It can be due again before the worker has stopped.
        assert deferred.error is None
        (dead,) = find_jobs(find_app(other), "state:dead")
        assert dead.job_id == altered_id
        assert "altered" in (dead.error or "")


@pytest.mark.slow
def test_plain_task_is_dead_lettered_without_acting_on_its_message(shared_server: RealServer, url: str) -> None:
    with celery_project(shared_server, broker_url=url, patient="") as project:
        celery, jobs = project.celery, project.mq.jobs("celery")
        errback = celery.signature("other.undo", queue="errbacks")  # The worker would send it encrypted.
        result = celery.send_task("clinic.echo", [MARKER], link_error=errback)
        (sent,) = find_jobs(project.mq, "state:pending")

        options = {"encryption_keys": KEYS}
        with project.worker("-Psolo", target="clinic:app", broker_transport_options=options) as worker:
            error = result.get(WAIT_TIMEOUT_S, propagate=False)
            assert worker.stop() == 0
            assert "Failed to" not in worker.log
        assert find_jobs(project.mq, "queue:errbacks") == []
        assert isinstance(error, SecurityError)
        (dead,) = find_jobs(project.mq, "state:dead")
        assert (dead.payload, dead.attempt_count) == (sent.payload, 1)

        jobs.reprocess(dead.job_id)
        options["encryption_keys"] = f"{KEY},none,{HASH}"
        with project.worker("-Psolo", target="clinic:app", broker_transport_options=options):
            wait_until(lambda: celery.backend.get_task_meta(result.id, cache=False)["result"] == MARKER)


@pytest.mark.parametrize("is_polling", [True, False])
def test_queued_message_waits_for_a_consumer_with_its_key(
    url: str, caplog: pytest.LogCaptureFixture, *, is_polling: bool
) -> None:
    queue, received = Queue("notes", Exchange("notes"), "notes"), []
    for keys, body in [(KEYS, MARKER), (None, "plain")]:
        with connect(url, keys) as connection:
            connection.Producer().publish(body, exchange="notes", routing_key="notes", declare=[queue])
    with connect(url, None) as connection:
        if is_polling:
            messages = [queue(connection).get(no_ack=True) for _ in range(3)]
            received = [message.payload for message in messages if message]
        else:
            consumer = connection.Consumer(queue, no_ack=True, callbacks=[lambda body, _: received.append(body)])
            with consumer, suppress(TimeoutError):
                while True:
                    connection.drain_events(timeout=WAIT_TIMEOUT_S if not received else 0.01)
    assert received == ["plain"]
    assert [record.levelname for record in caplog.records if record.name == "echomq.celery"] == ["WARNING"]

    with connect(url, f"{OTHER_KEY},{KEYS}") as connection:
        message = queue(connection).get()
        assert not has_marker(read_data(url))  # kombu keeps a copy until it is acknowledged.
        message.requeue()
        message = queue(connection).get(no_ack=True)
        assert (message.payload, message.delivery_info["redelivered"]) == (MARKER, True)


@pytest.mark.parametrize(("keys", "levels"), [(KEYS, ["WARNING"]), (f"{KEY},none,{HASH}", [])], ids=["required", "not"])
def test_plain_message_is_reported(url: str, caplog: pytest.LogCaptureFixture, keys: str, levels: list[str]) -> None:
    with Connection(url) as stock, connect(url, keys) as connection:
        for _ in range(2):
            stock.Producer().publish(MARKER, routing_key="notes")
            assert connection.default_channel.basic_get("notes", no_ack=True).payload == MARKER
    assert [record.levelname for record in caplog.records if record.name == "echomq.celery"] == levels


def test_altered_message_is_discarded(url: str, caplog: pytest.LogCaptureFixture) -> None:
    with connect(url, KEYS) as connection:
        connection.Producer().publish(MARKER, routing_key="notes")
        client = connection.default_channel.client
        stored = json.loads(client.rpop("notes"))
        client.lpush("notes", json.dumps(stored | {"body": stored["body"][:-8]}))
        assert connection.default_channel.basic_get("notes") is None
        assert not client.exists("notes")
    assert [record.levelname for record in caplog.records if record.name == "echomq.celery"] == ["ERROR"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("revoker", "worker"), [(None, f"{KEY},none,{HASH}"), (KEYS, f"none,{KEYS}")], ids=["plain", "hashed"]
)
def test_stamp_is_revoked_while_encryption_is_turned_on(url: str, revoker: str | None, worker: str) -> None:
    with create_celery(url, revoker) as celery, create_celery(url, worker) as other:
        for patient in (MARKER, "Grace"):
            celery.send_task("echo", task_id=patient, stamped_headers=["patient"], patient=patient)
        celery.control.revoke_by_stamped_headers({"patient": MARKER})
        jobs = find_jobs(mq := find_app(other), "state:pending")
        assert [job.external_id for job in jobs if is_revoked(mq, job.enqueued_at, job.arguments or {})] == [MARKER]


def test_import_encrypts_and_export_leaves_what_it_cannot_read(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with Celery(set_as_current=False, broker=url) as stock:
        stock.send_task("echo", [MARKER])
    assert has_marker(read_data(url))
    with create_celery(url, None) as celery:
        with monkeypatch.context() as patch:
            patch.setenv("ECHOMQ_ENCRYPTION_KEYS", KEYS)
            with closing(Migration(celery)) as migration:
                (move,) = migration.scan_broker()
                assert move.run
                move.run()
        assert not has_marker(read_data(url))
        broker.create_app.cache_clear()
        with closing(Migration(celery)) as migration:
            assert [move.run for move in migration.scan_jobs()] == [None]


def test_keys_beside_an_app_are_refused() -> None:
    options = {"app": EchoMQ("redis://host"), "encryption_keys": KEYS}
    with pytest.raises(InvalidOptionError) as raised:
        broker.get_app(Connection("redis://host", transport_options=options))
    assert KEY not in str(raised.value)


@pytest.mark.slow
def test_successful_task_leaves_only_the_arguments_that_were_asked_for(shared_server: RealServer, url: str) -> None:
    options = {"ignore_result": True, "headers": {"echomq_tags": ["order:7"], "note": MARKER}}
    with (
        celery_project(shared_server, broker_url=url, task_ignore_result=True) as project,
        create_celery(url, None) as recording,
        project.worker("--pool", "solo"),
    ):
        recording.conf.broker_transport_options = {"record_arguments": True}
        project.celery.send_task("shop.add", (MARKER, "x"), task_id="default", **options)
        project.celery.send_task("shop.add", (MARKER, "x"), task_id="hidden", argsrepr="(<hidden>,)", **options)
        recording.send_task("shop.add", (MARKER, "x"), task_id="asked", argsrepr="(<hidden>, 'x')", **options)
        wait_until(lambda: len(find_jobs(project.mq, "state:completed tag:order:7")) == 3)
        shown = {job.external_id: job.display_arguments for job in find_jobs(project.mq, "state:completed")}
        assert shown["asked"] == {"*": ["<hidden>", "x"]}
        assert shown["default"] == shown["hidden"] == {"*": ["(not shown)"], "**": "(not shown)"}
        assert not has_marker(read_data(url))
