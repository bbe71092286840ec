"""The keeper's decision to stop, with a server that is played: the real one shuts down too fast to be looked at."""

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

_CALM = {"connected_clients": "1", "connected_slaves": "0", "aof_last_write_status": "ok"}


class PlayedServer:
    """Answers INFO with what it is given and hangs up at SHUTDOWN, looking at the users' lock when it does."""

    def __init__(self, layout: ServerPaths, connection: socket.socket) -> None:
        self.info = dict(_CALM)
        self.refusal = b""
        self.was_locked: bool | None = None
        self._layout = layout
        self._connection = connection
        self.thread = threading.Thread(target=self._serve)
        self.thread.start()

    def _serve(self) -> None:
        with self._connection as connection:
            while heard := connection.recv(1_000):
                if b"SHUTDOWN" not in heard:
                    report = "".join(f"{name}:{value}\r\n" for name, value in self.info.items()).encode()
                    connection.sendall(b"$%d\r\n%b\r\n" % (len(report), report))
                elif self.refusal:
                    connection.sendall(self.refusal)
                else:
                    self.was_locked = is_held(self._layout.clients_lock)
                    return


Played = tuple[PlayedServer, RunningServer]


@pytest.fixture
def layout(tmp_path: Path) -> ServerPaths:
    made = ServerPaths.for_state_dir(tmp_path / "home")
    made.prepare()
    return made


@pytest.fixture
def played(layout: ServerPaths) -> Iterator[Played]:
    ours, theirs = socket.socketpair()
    playing = PlayedServer(layout, theirs)
    server = RunningServer(connection=ProbeConnection(ours), child=None)
    yield playing, server
    server.connection.close()
    playing.thread.join()


@pytest.fixture
def keeper(layout: ServerPaths) -> Iterator[Daemon]:
    lock = FileLock.try_acquire(layout.daemon_lock, shared=False)
    assert lock is not None
    with StopSignal() as stop:
        yield Daemon(layout, lock, stop, linger_ms=100)
    lock.close()


def test_nobody_can_join_while_the_server_shuts_down(keeper: Daemon, layout: ServerPaths, played: Played) -> None:
    playing, server = played
    assert keeper._stop_if_unused(server) is server, "one look is not yet the linger time"
    assert keeper._stop_if_unused(server) is None
    playing.thread.join()
    assert playing.was_locked is True
    assert not is_held(layout.daemon_lock)
    assert not is_held(layout.clients_lock)


def test_whoever_came_and_went_between_two_looks_starts_the_linger_time_again(
    keeper: Daemon, layout: ServerPaths, played: Played
) -> None:
    _, server = played
    assert keeper._stop_if_unused(server) is server
    user = FileLock.try_acquire(layout.clients_lock, shared=True)
    assert user is not None
    user.touch()
    user.close()
    assert keeper._stop_if_unused(server) is server
    assert keeper._stop_if_unused(server) is None


def test_a_user_at_any_look_starts_the_linger_time_again(keeper: Daemon, layout: ServerPaths, played: Played) -> None:
    _, server = played
    assert keeper._stop_if_unused(server) is server
    user = FileLock.try_acquire(layout.clients_lock, shared=True)
    assert user is not None
    assert keeper._stop_if_unused(server) is server
    user.close()
    assert keeper._stop_if_unused(server) is server
    assert keeper._stop_if_unused(server) is None


@pytest.mark.parametrize(
    "info", [{"connected_clients": "2"}, {"connected_slaves": "1"}, {"aof_last_write_status": "err"}]
)
def test_a_stranger_a_replica_or_unwritten_data_keep_the_server(
    keeper: Daemon, layout: ServerPaths, played: Played, info: dict[str, str]
) -> None:
    playing, server = played
    playing.info |= info
    for _ in range(5):
        assert keeper._stop_if_unused(server) is server
        assert not is_held(layout.clients_lock), "whoever comes meanwhile must not wait"
    playing.info |= _CALM
    assert keeper._stop_if_unused(server) is None


def test_a_server_that_refuses_to_shut_down_is_kept(keeper: Daemon, layout: ServerPaths, played: Played) -> None:
    playing, server = played
    playing.refusal = b"-ERR Errors trying to SHUTDOWN. Check logs.\r\n"
    keeper._stop_if_unused(server)
    assert keeper._stop_if_unused(server) is server
    assert "Errors trying to SHUTDOWN" in layout.daemon_log.read_text()
    assert is_held(layout.daemon_lock)
    playing.refusal = b""
    assert keeper._stop_if_unused(server) is None
