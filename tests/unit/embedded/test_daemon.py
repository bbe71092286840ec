"""The daemon's stop and restart decisions, against a fake server that can observe the shutdown."""

import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq.embedded.daemon import Daemon, StopSignal
from echomq.embedded.locks import FileLock, is_held
from echomq.embedded.paths import ServerPaths
from echomq.embedded.probe import ProbeConnection
from echomq.embedded.server import RunningServer
from echomq.errors import EmbeddedServerError

_IDLE_INFO = {"connected_clients": "1", "connected_slaves": "0", "aof_last_write_status": "ok"}


class FakeServer:
    """Replies to INFO. On SHUTDOWN, records whether `clients.lock` is held and disconnects."""

    def __init__(self, paths: ServerPaths, connection: socket.socket) -> None:
        self.info = dict(_IDLE_INFO)
        self.shutdown_error = b""
        self.was_locked: bool | None = None
        self._paths = paths
        self._connection = connection
        self.thread = threading.Thread(target=self._serve)
        self.thread.start()

    def _serve(self) -> None:
        with self._connection as connection:
            while request := connection.recv(1_000):
                if b"SHUTDOWN" not in request:
                    report = "".join(f"{name}:{value}\r\n" for name, value in self.info.items()).encode()
                    connection.sendall(b"$%d\r\n%b\r\n" % (len(report), report))
                elif self.shutdown_error:
                    connection.sendall(self.shutdown_error)
                else:
                    self.was_locked = is_held(self._paths.clients_lock)
                    return


ServerPair = tuple[FakeServer, RunningServer]


@pytest.fixture
def paths(tmp_path: Path) -> ServerPaths:
    server_paths = ServerPaths.for_state_dir(tmp_path / "home")
    server_paths.prepare()
    return server_paths


@pytest.fixture
def servers(paths: ServerPaths) -> Iterator[ServerPair]:
    daemon_end, server_end = socket.socketpair()
    fake = FakeServer(paths, server_end)
    server = RunningServer(connection=ProbeConnection(daemon_end), child=None)
    yield fake, server
    server.connection.close()
    fake.thread.join()


@pytest.fixture
def daemon(paths: ServerPaths) -> Iterator[Daemon]:
    lock = FileLock.try_acquire(paths.daemon_lock, shared=False)
    assert lock is not None
    with StopSignal() as stop:
        yield Daemon(paths, lock, stop, linger_ms=100)
    lock.close()


def test_holds_clients_lock_during_shutdown(daemon: Daemon, paths: ServerPaths, servers: ServerPair) -> None:
    fake, server = servers
    assert daemon._stop_if_unused(server) is server, "shutdown requires two idle checks"
    assert daemon._stop_if_unused(server) is None
    fake.thread.join()
    assert fake.was_locked is True
    assert not is_held(paths.daemon_lock)
    assert not is_held(paths.clients_lock)


def test_client_between_checks_resets_linger(daemon: Daemon, paths: ServerPaths, servers: ServerPair) -> None:
    _, server = servers
    paths.clients_lock.touch()
    os.utime(paths.clients_lock, (1, 1))  # mtime is too coarse to distinguish two immediate touches
    assert daemon._stop_if_unused(server) is server
    client = FileLock.try_acquire(paths.clients_lock, shared=True)
    assert client is not None
    client.touch()
    client.close()
    assert daemon._stop_if_unused(server) is server
    assert daemon._stop_if_unused(server) is None


def test_attached_client_resets_linger(daemon: Daemon, paths: ServerPaths, servers: ServerPair) -> None:
    _, server = servers
    assert daemon._stop_if_unused(server) is server
    client = FileLock.try_acquire(paths.clients_lock, shared=True)
    assert client is not None
    assert daemon._stop_if_unused(server) is server
    client.close()
    assert daemon._stop_if_unused(server) is server
    assert daemon._stop_if_unused(server) is None


@pytest.mark.parametrize(
    "info", [{"connected_clients": "2"}, {"connected_slaves": "1"}, {"aof_last_write_status": "err"}]
)
def test_connections_and_unsaved_writes_prevent_shutdown(
    daemon: Daemon, paths: ServerPaths, servers: ServerPair, info: dict[str, str]
) -> None:
    fake, server = servers
    fake.info |= info
    for _ in range(5):
        assert daemon._stop_if_unused(server) is server
        assert not is_held(paths.clients_lock), "new clients must be able to attach"
    fake.info |= _IDLE_INFO
    assert daemon._stop_if_unused(server) is None


def test_keeps_supervising_after_failed_shutdown(daemon: Daemon, paths: ServerPaths, servers: ServerPair) -> None:
    fake, server = servers
    fake.shutdown_error = b"-ERR Errors trying to SHUTDOWN. Check logs.\r\n"
    daemon._stop_if_unused(server)
    assert daemon._stop_if_unused(server) is server
    assert "Errors trying to SHUTDOWN" in paths.daemon_log.read_text()
    assert is_held(paths.daemon_lock)
    fake.shutdown_error = b""
    assert daemon._stop_if_unused(server) is None


def test_gives_up_after_max_restarts(daemon: Daemon, paths: ServerPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise EmbeddedServerError("crashed")

    monkeypatch.setattr("echomq.embedded.daemon.INITIAL_RESTART_DELAY_MS", 0)
    monkeypatch.setattr(daemon, "_start_server", fail)
    assert daemon._restart() is None
    assert paths.daemon_log.read_text().count("crashed") == 8
