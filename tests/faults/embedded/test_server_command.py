"""`echomq server`: output, signals, exit codes and conflicts with other servers."""

import contextlib
import os
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest

from echomq.cli.commands.run import server as server_command
from echomq.embedded import acquire, socket_url
from echomq.embedded.paths import ServerPaths
from echomq.embedded.probe import ProbeConnection
from tests.faults.embedded.harness import TIMEOUT_S, StateDir, wait_until_free
from tests.support.cli import cli
from tests.support.servers import free_port


def _flags(options: dict[str, object]) -> list[str]:
    return [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]


def _command(home: object, **options: object) -> list[str]:
    return ["env", f"ECHOMQ_HOME={home}", sys.executable, "-m", "echomq", "server", *_flags(options)]


def startup_error(state_dir: StateDir, code: int = 1, /, **options: object) -> str:
    """Run the command in this process, expecting it to fail, and return its stderr."""
    return cli(shlex.join(["server", *_flags(options)]), code=code, ECHOMQ_HOME=str(state_dir.path)).stderr


class ServerCommand:
    """A running `echomq server`."""

    def __init__(self, **options: object) -> None:
        self.process = subprocess.Popen(_command(**options), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def wait_ready(self) -> list[str]:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, self.process.communicate()[1]
        return line.split()

    def stop(self, signum: signal.Signals) -> tuple[int, str, str]:
        self.process.send_signal(signum)
        out, err = self.process.communicate(timeout=TIMEOUT_S)
        return self.process.returncode, out, err


@pytest.fixture
def start_server() -> Iterator[Callable[..., ServerCommand]]:
    with contextlib.ExitStack() as stack:

        def start(**options: object) -> ServerCommand:
            command = ServerCommand(**options)
            stack.callback(command.process.communicate)
            stack.callback(command.process.terminate)
            return command

        yield start


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.sample(1)
def test_signal_triggers_graceful_shutdown(
    state_dir: StateDir, start_server: Callable[..., ServerCommand], signum: signal.Signals
) -> None:
    server = start_server(home=state_dir.path)
    assert server.wait_ready() == [socket_url(state_dir.paths.socket)]
    state_dir.call("SET", "job", "1")
    code, out, err = server.stop(signum)
    assert (code, out) == (0, "")
    assert "ready to exit, bye bye" in err, "the server's log goes to standard error"
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        assert state_dir.call("GET", "job") == "1"


@pytest.mark.slow
def test_listens_on_port_and_socket(state_dir: StateDir, start_server: Callable[..., ServerCommand]) -> None:
    port = free_port()
    path = state_dir.path.parent / "own.sock"
    server = start_server(home=state_dir.path, data_dir=state_dir.path.parent / "data", port=port, socket=path)
    assert server.wait_ready() == [socket_url(path), f"valkey://127.0.0.1:{port}"]
    with ProbeConnection.open(path) as connection:
        assert connection.call("CONFIG", "GET", "bind") == ["bind", "127.0.0.1"]
    with socket.create_connection(("127.0.0.1", port)) as client:
        client.sendall(b"PING\r\n")
        assert client.recv(100) == b"+PONG\r\n"
    assert server.stop(signal.SIGTERM)[0] == 0
    assert not path.exists()


@pytest.mark.slow
def test_clients_without_url_attach(state_dir: StateDir, start_server: Callable[..., ServerCommand]) -> None:
    server = start_server(home=state_dir.path)
    server.wait_ready()
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        assert state_dir.call("SET", "job", "1") == "OK"
    assert server.process.poll() is None
    assert server.stop(signal.SIGTERM)[0] == 0
    assert not state_dir.paths.daemon_log.exists(), "no daemon should start"


@pytest.mark.slow
def test_rejects_second_server_on_same_data_dir(
    state_dir: StateDir, start_server: Callable[..., ServerCommand]
) -> None:
    data = state_dir.path.parent / "data"
    first = start_server(home=state_dir.path, data_dir=data)
    first.wait_ready()
    error = startup_error(state_dir, data_dir=data, socket=state_dir.path.parent / "other.sock")
    assert f"a server for {data} is already running" in error
    assert first.stop(signal.SIGTERM)[0] == 0


@pytest.mark.slow
def test_fails_while_embedded_server_is_in_use(state_dir: StateDir) -> None:
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        error = startup_error(state_dir)
    assert "already running" in error
    assert "is in use" in error


@pytest.mark.slow
def test_replaces_idle_embedded_server(state_dir: StateDir, start_server: Callable[..., ServerCommand]) -> None:
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        state_dir.call("SET", "job", "1")
        before = state_dir.server_pid()
    server = start_server(home=state_dir.path)
    server.wait_ready()
    assert state_dir.server_pid() != before
    assert state_dir.call("GET", "job") == "1"
    assert server.stop(signal.SIGTERM)[0] == 0


@pytest.mark.slow
def test_rejects_second_server_on_same_state_dir(
    state_dir: StateDir, start_server: Callable[..., ServerCommand], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_command, "_IDLE_TIMEOUT_S", 0.2)
    first = start_server(home=state_dir.path)
    first.wait_ready()
    assert "another `echomq server`" in startup_error(state_dir)
    assert first.stop(signal.SIGTERM)[0] == 0


@pytest.mark.slow
def test_signal_interrupts_wait_for_other_server(
    state_dir: StateDir, start_server: Callable[..., ServerCommand]
) -> None:
    first = start_server(home=state_dir.path)
    first.wait_ready()
    second = start_server(home=state_dir.path)
    assert second.process.stderr is not None
    assert "waiting for it to stop" in second.process.stderr.readline()
    assert second.stop(signal.SIGINT)[:2] == (0, "")
    assert first.stop(signal.SIGTERM)[0] == 0


@pytest.mark.extended
def test_repeated_signals_do_not_abort_shutdown(
    state_dir: StateDir, start_server: Callable[..., ServerCommand]
) -> None:
    server = start_server(home=state_dir.path)
    server.wait_ready()
    server.process.send_signal(signal.SIGINT)
    while server.process.poll() is None:
        server.process.send_signal(signal.SIGTERM)
    assert server.process.returncode == 0


@pytest.mark.extended
def test_files_in_readable_data_dir_are_private(
    state_dir: StateDir, start_server: Callable[..., ServerCommand]
) -> None:
    data = state_dir.path.parent / "data"
    data.mkdir()
    data.chmod(0o755)
    server = start_server(home=state_dir.path, data_dir=data)
    server.wait_ready()
    assert {path.name: path.stat().st_mode & 0o077 for path in data.iterdir()} == dict.fromkeys(
        (path.name for path in data.iterdir()), 0
    )
    assert server.stop(signal.SIGTERM)[0] == 0


@pytest.mark.slow
def test_replaces_orphaned_server(state_dir: StateDir, start_server: Callable[..., ServerCommand]) -> None:
    first = start_server(home=state_dir.path)
    first.wait_ready()
    state_dir.call("SET", "job", "1")
    orphan_pid = state_dir.server_pid()
    first.process.kill()
    first.process.wait(TIMEOUT_S)
    second = start_server(home=state_dir.path)
    second.wait_ready()
    assert state_dir.server_pid() != orphan_pid
    assert state_dir.call("GET", "job") == "1"
    assert second.stop(signal.SIGTERM)[0] == 0


@pytest.mark.slow
def test_exits_with_1_if_server_dies(state_dir: StateDir, start_server: Callable[..., ServerCommand]) -> None:
    server = start_server(home=state_dir.path)
    server.wait_ready()
    os.kill(state_dir.server_pid(), signal.SIGKILL)
    _, err = server.process.communicate(timeout=TIMEOUT_S)
    assert server.process.returncode == 1
    assert "exited unexpectedly" in err


@pytest.mark.slow
def test_reconnects_to_server(state_dir: StateDir, start_server: Callable[..., ServerCommand]) -> None:
    server = start_server(home=state_dir.path)
    server.wait_ready()
    assert state_dir.call("CLIENT", "KILL", "TYPE", "normal") == 1
    # Wait for the command to reconnect.
    with ProbeConnection.open(state_dir.paths.socket) as connection:
        while "connected_clients:2" not in str(connection.call("INFO", "clients")):
            assert server.process.poll() is None
    assert server.stop(signal.SIGTERM)[0] == 0


@pytest.mark.slow
def test_runs_with_closed_standard_streams(state_dir: StateDir) -> None:
    process = subprocess.Popen(["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *_command(home=state_dir.path)])
    state_dir.wait_until_ready()
    assert state_dir.call("SET", "job", "1") == "OK"
    process.terminate()
    assert process.wait(TIMEOUT_S) == 0


@pytest.mark.slow
def test_ignores_broken_stdout_pipe(state_dir: StateDir) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    process = subprocess.Popen(_command(home=state_dir.path), stdout=writer, stderr=subprocess.DEVNULL)
    os.close(writer)
    state_dir.wait_until_ready()
    process.terminate()
    assert process.wait(TIMEOUT_S) == 0


def test_reports_port_in_use(state_dir: StateDir) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        assert "did not start" in startup_error(state_dir, port=listener.getsockname()[1])
    wait_until_free(state_dir.paths.server_lock)


def test_does_not_overwrite_file_at_socket_path(state_dir: StateDir) -> None:
    existing = state_dir.path.parent / "precious"
    existing.write_text("mine")
    assert "is not a socket" in startup_error(state_dir, socket=existing)
    assert existing.read_text() == "mine"


@pytest.mark.slow
def test_does_not_take_socket_of_another_server(state_dir: StateDir) -> None:
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        data = state_dir.path.parent / "data"
        error = startup_error(state_dir, data_dir=data, socket=state_dir.paths.socket)
        assert state_dir.call("PING") == "PONG"
    assert "Another server is listening on" in error


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"port": 0}, "between 1 and 65535, got 0"),
        ({"port": 65_536}, "between 1 and 65535, got 65536"),
        ({"bind": "0.0.0.0"}, "requires --port"),
        ({"bind": " ", "port": 7000}, "list of local addresses"),
    ],
)
def test_exits_with_2_for_invalid_options(state_dir: StateDir, options: dict[str, object], message: str) -> None:
    assert message in startup_error(state_dir, 2, **options)
    assert not state_dir.path.exists()


def test_exits_with_1_for_long_socket_path(state_dir: StateDir) -> None:
    assert "longer than 100 bytes" in startup_error(state_dir, socket="/" + "s" * 120)


@pytest.mark.extended
def test_data_dir_holds_all_files(state_dir: StateDir, start_server: Callable[..., ServerCommand]) -> None:
    data = state_dir.path.parent / "data"
    server = start_server(home=state_dir.path, data_dir=data)
    assert server.wait_ready() == [socket_url(ServerPaths.for_data_dir(data).socket)]
    assert server.stop(signal.SIGTERM)[0] == 0
    assert (data / "appendonlydir").is_dir()
    assert not state_dir.path.exists()
