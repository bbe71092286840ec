"""Credentials from a callback, against a server whose only valid password changes."""

import asyncio
import logging
import os
import shutil
import subprocess
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from echomq import ConnectionOptions, EchoMQ
from echomq._utils.errors import CredentialsError
from echomq.app import state_of
from echomq.errors import DisconnectedError, InvalidOptionError
from echomq.protocol.keys import QueueKeys
from tests.faults.runtime.helpers import children_of, start_worker
from tests.integration.acl import rotating
from tests.support.acl import role_rules
from tests.support.cli import cli
from tests.support.connection import RawConnection
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S
from tests.support.topologies import sentinel_deployment, wait_until

SECRET = "s3cr3t"
Ping = Callable[[EchoMQ], Awaitable[object]]


class Provider:
    """Issues tokens for the user `app`, and stores the current one in a file."""

    def __init__(self, server: RealServer, path: Path) -> None:
        self.server, self.path = server, path
        self.threads: list[threading.Thread] = []
        self._serial = 0

    def __call__(self) -> tuple[str, str]:
        self.threads.append(threading.current_thread())
        return "app", self.path.read_text()

    def execute(self, *parts: str) -> Any:
        with RawConnection(self.server.unix_path) as connection:
            assert connection.execute("AUTH", "root", "root") == b"OK"
            return connection.execute(*parts)

    def publish(self, token: str) -> None:
        self.path.with_suffix(".new").write_text(token)
        self.path.with_suffix(".new").replace(self.path)

    def rotate(self) -> None:
        self._serial += 1
        assert self.execute("ACL", "SETUSER", "app", "resetpass", f">{SECRET}-{self._serial}") == b"OK"
        self.publish(f"{SECRET}-{self._serial}")

    def disconnect(self) -> None:
        self.execute("CLIENT", "KILL", "USER", "app")

    def clients(self, user: str = "app") -> set[str]:
        lines = self.execute("CLIENT", "LIST").decode().splitlines()
        return {line.split()[0] for line in lines if f" user={user} " in line}


@pytest.fixture(scope="module")
def locked_server(server: RealServer) -> RealServer:
    server.execute("ACL", "SETUSER", "root", "on", ">root", "~*", "&*", "+@all")
    server.execute("ACL", "SETUSER", "default", "off")
    return server


@pytest.fixture
def provider(
    locked_server: RealServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[Provider]:
    provider = Provider(locked_server, tmp_path / "token")
    provider.execute("FLUSHALL")
    for user in ("app", "successor"):
        provider.execute("ACL", "DELUSER", user)
        assert provider.execute("ACL", "SETUSER", user, *role_rules()) == b"OK"
    provider.rotate()
    monkeypatch.setenv("TOKEN_FILE", str(provider.path))
    caplog.set_level(logging.DEBUG, "echomq")
    yield provider
    assert SECRET not in "".join(map(logging.Formatter().format, caplog.get_records("call")))


@pytest.fixture(params=["async", "sync"])
def ping(request: pytest.FixtureRequest) -> Ping:
    async def ping_async(app: EchoMQ) -> object:
        return await app.ajobs("mail").is_paused()

    async def ping_sync(app: EchoMQ) -> object:
        return await asyncio.to_thread(app.jobs("mail").is_paused)

    return ping_async if request.param == "async" else ping_sync


@pytest.fixture
def open_app(provider: Provider) -> Iterator[Callable[..., EchoMQ]]:
    apps: list[EchoMQ] = []

    def create(callback: Any = provider, **options: Any) -> EchoMQ:
        apps.append(EchoMQ(provider.server.url, credentials=callback, connection=ConnectionOptions(**options)))
        return apps[-1]

    yield create
    for app in apps:
        app.close()


async def ping_until(ping: Ping, app: EchoMQ, condition: Callable[[], object]) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not condition():
            await ping(app)
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("resp", [2, 3])
async def test_each_connection_gets_the_current_token_off_the_event_loop(
    provider: Provider, open_app: Callable[..., EchoMQ], ping: Ping, resp: int
) -> None:
    app = open_app(resp=resp)
    for connections in (1, 2, 3):
        assert await ping(app) is False
        assert len(provider.threads) == connections
        provider.rotate()
        provider.disconnect()
    assert threading.current_thread() not in provider.threads


def test_password_alone_uses_the_username_in_the_url(provider: Provider) -> None:
    url = provider.server.url.replace("://", "://app:outdated@")
    with EchoMQ(url, credentials=provider.path.read_text) as app:
        assert app.jobs("mail").is_paused() is False


def fail_with_secret() -> str:
    raise RuntimeError(SECRET)


FAILURES: dict[str, Callable[[], object]] = {
    "raises": fail_with_secret,
    "rejected": lambda: ("app", f"{SECRET}-expired"),
    "wrong type": lambda: {"token": SECRET},
}


@pytest.mark.parametrize("failure", FAILURES)
async def test_failure_is_reported_without_secrets_and_retried(
    provider: Provider, open_app: Callable[..., EchoMQ], ping: Ping, failure: str
) -> None:
    callbacks = [FAILURES[failure]]
    app = open_app(lambda: callbacks[-1](), reply_timeout=0.2, max_reconnect_delay=0.1)  # noqa: PLW0108
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        report = ""
        while "CredentialsError" not in report:  # On a busy machine, the call can time out first.
            with pytest.raises(DisconnectedError) as raised:
                await ping(app)
            report = "".join(traceback.format_exception(raised.value))
        assert SECRET not in report

        callbacks.append(provider)
        while isinstance((await asyncio.gather(ping(app), return_exceptions=True))[0], DisconnectedError):
            pass
    assert provider.clients()


async def test_hanging_callback_is_abandoned(provider: Provider, open_app: Callable[..., EchoMQ]) -> None:
    first, release = threading.Lock(), threading.Event()

    def hang_once() -> tuple[str, str]:
        if first.acquire(blocking=False):
            release.wait()
        return provider()

    try:
        assert await open_app(hang_once, connect_timeout=0.3, reply_timeout=60).ajobs("mail").is_paused() is False
    finally:
        release.set()


async def test_open_connection_survives_failures_and_adopts_new_credentials(
    provider: Provider, open_app: Callable[..., EchoMQ], ping: Ping, caplog: pytest.LogCaptureFixture
) -> None:
    callbacks: list[Callable[[], object]] = [provider]
    app = open_app(lambda: callbacks[-1](), reauth_interval=0.02)  # noqa: PLW0108
    await ping_until(ping, app, lambda: len(provider.threads) > 2)
    connections = provider.clients()

    for name, text in (("raises", "RuntimeError"), ("rejected", "WRONGPASS")):
        callbacks.append(FAILURES[name])
        await ping_until(ping, app, lambda text=text: text in caplog.text)  # type: ignore[misc]
    callbacks.append(lambda: ("successor", "secret"))
    await ping_until(ping, app, lambda: provider.clients("successor"))
    assert provider.clients("successor") == connections


@pytest.mark.slow
async def test_long_poll_adopts_new_credentials_without_timing_out(
    provider: Provider, open_app: Callable[..., EchoMQ]
) -> None:
    credentials = [provider()]
    app = open_app(lambda: credentials[-1], reauth_interval=0.02, reply_timeout=1)
    long_poll = await state_of(app).session.create_long_poll(QueueKeys("mail"))
    waiting = asyncio.ensure_future(long_poll.park(1500))
    await asyncio.to_thread(wait_until, lambda: b"cmd=blpop" in provider.execute("CLIENT", "LIST"), "BLPOP")
    connections = provider.clients()
    credentials.append(("successor", "secret"))
    await waiting
    await asyncio.to_thread(wait_until, lambda: not provider.clients(), "AUTH")
    assert provider.clients("successor") == connections
    await long_poll.close()


@pytest.mark.slow
async def test_worker_outlasts_failures_and_its_supervisor_renews_leases(provider: Provider) -> None:
    provider.path.unlink()
    async with (
        asyncio.timeout(WAIT_TIMEOUT_S),
        start_worker(
            provider.server.url, "--lease", "2", "--log-level", "debug", app=f"{rotating.__name__}:app"
        ) as worker,
        rotating.create_app(provider.server.url) as app,
    ):
        await worker.wait_for_log("FileNotFoundError")
        await worker.wait_for_log(") started")
        provider.rotate()
        processes = children_of(worker.pid)
        await asyncio.to_thread(wait_until, lambda: b"cmd=blpop" in provider.execute("CLIENT", "LIST"), "BLPOP")

        provider.execute("ACL", "SETUSER", "app", "off")
        provider.execute("ACL", "LOG", "RESET")
        provider.disconnect()
        await asyncio.to_thread(wait_until, lambda: provider.execute("ACL", "LOG"), "a rejected token")
        provider.execute("ACL", "SETUSER", "app", "on")

        # Only the supervisor can renew this job's lease, with a token that was issued after the start.
        job = await app.task_by_name("hold_gil").aenqueue()
        deadlines: set[object] = set()
        while len(deadlines - {None}) < 3:
            deadlines.add(provider.execute("ZSCORE", QueueKeys("default").active.decode(), str(job.job_id)))
            await asyncio.sleep(0.05)
        assert children_of(worker.pid) == processes
    assert SECRET not in "".join(worker.out + worker.log)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["queue list", pytest.param("doctor", marks=pytest.mark.extended)])
def test_commands_import_the_callback_from_the_current_directory(
    provider: Provider, tmp_path: Path, command: str
) -> None:
    shutil.copy(rotating.__file__, tmp_path)
    result = subprocess.run(
        [sys.executable, "-P", "-m", "echomq", *command.split(), "--json"],
        cwd=tmp_path,
        env=os.environ | {"ECHOMQ_URL": provider.server.url, "ECHOMQ_CREDENTIALS": "rotating:read_token"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ('"permissions"' if command == "doctor" else '"queues"') in result.stdout, result.stderr


@pytest.mark.slow
def test_sentinels_use_their_own_user() -> None:
    with sentinel_deployment(replicas=0, password=SECRET, sentinel_password="other") as deployment:
        for sentinel in deployment.sentinels:
            sentinel.call("ACL", "SETUSER", "finder", "on", ">found", *cli("acl sentinel").stdout.split())
        hosts = ",".join(sentinel.address for sentinel in deployment.sentinels)
        url = f"sentinel://{hosts}/{deployment.service}?sentinel_username=finder&sentinel_password=found"
        for resp in (2, 3):
            options = ConnectionOptions(resp=resp, client_name="shop")
            with EchoMQ(url, credentials=lambda: SECRET, connection=options) as app:
                assert app.jobs("mail").is_paused() is False
                assert asyncio.run(app.ajobs("mail").is_paused()) is False
        doctor_url = url.replace("://", f"://:{SECRET}@")
        checks = cli(f"doctor --url '{doctor_url}' --json", code=None).data["checks"]
        assert [check["facts"]["sentinels"] for check in checks if check["check"] == "sentinel"] == [3]
        assert [entry for sentinel in deployment.sentinels for entry in sentinel.call("ACL", "LOG")] == []


async def async_callback() -> str:
    return SECRET


@pytest.mark.parametrize("value", [f"{SECRET}/token==", SECRET.encode(), ("app", SECRET), async_callback])
def test_invalid_callback_is_rejected_without_quoting_it(value: Any) -> None:
    with pytest.raises(InvalidOptionError) as raised:
        EchoMQ("valkey://host", credentials=value)
    assert SECRET not in str(raised.value)


@pytest.mark.parametrize("path", [f"{SECRET}.token", f"os:{SECRET}"])
def test_wrong_import_path_is_reported_without_quoting_it(provider: Provider, path: str) -> None:
    with pytest.raises(CredentialsError, match="cannot be imported") as raised:
        EchoMQ(provider.server.url, environ={"ECHOMQ_CREDENTIALS": path}).open()
    assert SECRET not in "".join(traceback.format_exception(raised.value))


def test_embedded_server_ignores_the_callback() -> None:
    assert state_of(EchoMQ(credentials=fail_with_secret, environ={})).session.sync.credentials is None
