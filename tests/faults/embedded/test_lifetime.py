"""Starting, sharing, stopping and recovering the embedded server without losing data."""

import os
import random
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from echomq.embedded import acquire
from echomq.embedded.locks import FileLock
from echomq.embedded.probe import ProbeConnection
from echomq.errors import EmbeddedServerError
from tests.faults.embedded.harness import StateDir


@pytest.mark.slow
@pytest.mark.parametrize("count", [4, pytest.param(20, marks=pytest.mark.extended)])
def test_concurrent_clients_share_one_server(state_dir: StateDir, tmp_path: Path, count: int) -> None:
    gate_path = tmp_path / "gate"
    gate = FileLock.try_acquire(gate_path, shared=False)
    assert gate is not None
    clients = [state_dir.start_client(gate=gate_path) for _ in range(count)]
    assert [client.read_reply() for client in clients] == ["waiting"] * count
    gate.release()
    assert len({client.wait_attached()["run_id"] for client in clients}) == 1
    assert {client.execute("INCR visits") for client in clients} == set(range(1, count + 1))
    assert state_dir.log().count("started server") == 1
    for client in clients:
        client.detach()
    state_dir.wait_until_stopped()


@pytest.mark.slow
def test_idle_server_stops_and_keeps_data(state_dir: StateDir) -> None:
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        state_dir.call("SET", "job", "1")
    state_dir.wait_until_stopped()
    assert not state_dir.paths.socket.exists()
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        assert state_dir.call("GET", "job") == "1"


@pytest.mark.extended
def test_server_runs_while_any_client_is_attached(state_dir: StateDir) -> None:
    first, second = state_dir.start_client(), state_dir.start_client()
    assert first.wait_attached()["run_id"] == second.wait_attached()["run_id"]
    first.detach()
    assert FileLock.try_acquire(state_dir.paths.clients_lock, shared=False) is None
    assert second.execute("PING") == "PONG"
    second.detach()


@pytest.mark.extended
def test_server_stops_after_last_client_is_killed(state_dir: StateDir) -> None:
    client = state_dir.start_client()
    client.wait_attached()
    assert client.execute("SET job 1") == "OK"
    client.kill()
    state_dir.wait_until_stopped()
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        assert state_dir.call("GET", "job") == "1"


@pytest.mark.slow
def test_external_connection_keeps_server_running(state_dir: StateDir) -> None:
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        external = ProbeConnection.open(state_dir.paths.socket)
    # Stay connected for several of the daemon's idle checks.
    deadline = time.monotonic() + 5 * state_dir.linger_ms / 1000
    while time.monotonic() < deadline:
        assert external.call("PING") == "PONG"
        time.sleep(state_dir.linger_ms / 4000)
    external.close()
    state_dir.wait_until_stopped()


@pytest.mark.extended
def test_consecutive_clients_reuse_server(state_dir: StateDir) -> None:
    for _ in range(20):
        with acquire(state_dir.path, linger_ms=60_000):
            state_dir.call("PING")
    assert state_dir.log().count("started server") == 1
    os.kill(state_dir.daemon_pid(), signal.SIGTERM)


@pytest.mark.slow
def test_sigterm_to_daemon_stops_server(state_dir: StateDir) -> None:
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        state_dir.call("SET", "job", "1")
        os.kill(state_dir.daemon_pid(), signal.SIGTERM)
        state_dir.wait_until_stopped()
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        assert state_dir.call("GET", "job") == "1"


@pytest.mark.extended
def test_client_never_attaches_to_stopping_server(state_dir: StateDir) -> None:
    seed = random.randrange(1 << 32)
    rng = random.Random(seed)
    rounds = 0
    while rounds < 25 or state_dir.log().count("started server") < 2:
        rounds += 1
        assert rounds < 1_000, f"seed {seed}: the server never stopped between rounds"
        with acquire(state_dir.path, linger_ms=50):
            assert state_dir.call("INCR", "rounds") == rounds, f"seed {seed}"
        # Attach again before, during or after the shutdown.
        time.sleep(rng.uniform(0.04, 0.13))


def test_acquire_times_out_during_slow_shutdown(state_dir: StateDir) -> None:
    state_dir.paths.prepare()
    shutdown_lock = FileLock.try_acquire(state_dir.paths.clients_lock, shared=False)
    assert shutdown_lock is not None
    with pytest.raises(EmbeddedServerError, match="still shutting down after 50 ms"):
        acquire(state_dir.path, start_timeout_ms=50)
    shutdown_lock.release()


@pytest.mark.slow
def test_attach_replaces_killed_daemon(state_dir: StateDir) -> None:
    first = state_dir.start_client()
    run_id = first.wait_attached()["run_id"]
    state_dir.kill_daemon()
    second = state_dir.start_client()
    assert second.wait_attached()["run_id"] == run_id
    assert "adopted running server" in state_dir.log()
    first.detach()
    second.detach()
    state_dir.wait_until_stopped()


@pytest.mark.slow
def test_detach_replaces_killed_daemon(state_dir: StateDir) -> None:
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        state_dir.kill_daemon()
    assert "adopted running server" in state_dir.log()
    state_dir.wait_until_stopped()


@pytest.mark.extended
def test_recovers_after_daemon_and_client_are_killed(state_dir: StateDir) -> None:
    client = state_dir.start_client()
    client.wait_attached()
    client.execute("SET job 1")
    state_dir.kill_daemon()
    client.kill()
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        assert state_dir.call("GET", "job") == "1"
    state_dir.wait_until_stopped()


@pytest.mark.slow
def test_killed_server_restarts_with_its_data(state_dir: StateDir) -> None:
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        with ProbeConnection.open(state_dir.paths.socket) as connection:
            connection.call("SET", "job", "1")
            assert connection.call("WAITAOF", "1", "0", "5000") == [1, 0]
            original_pid = state_dir.server_pid()
            os.kill(original_pid, signal.SIGKILL)
            with pytest.raises(ConnectionError):
                connection.call("BLPOP", "nothing", "0", timeout_ms=10_000)
        state_dir.wait_until_ready()
        assert state_dir.call("GET", "job") == "1"
        assert state_dir.server_pid() != original_pid
        with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
            assert state_dir.call("GET", "job") == "1"
    assert state_dir.log().count("server exited unexpectedly") == 1


@pytest.mark.slow
def test_daemon_reconnects_without_restarting_server(state_dir: StateDir) -> None:
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        original_pid = state_dir.server_pid()
        state_dir.call("CLIENT", "KILL", "TYPE", "normal")
    state_dir.wait_until_stopped()
    assert state_dir.log().count("started server") == 1
    assert "server exited unexpectedly" not in state_dir.log()
    assert str(original_pid) in state_dir.log()


@pytest.mark.slow
def test_synced_data_survives_killing_all_processes(state_dir: StateDir) -> None:
    client = state_dir.start_client()
    client.wait_attached()
    client.execute("SET job 1")
    assert client.execute("WAITAOF 1 0 5000") == "[1, 0]"
    server = state_dir.server_pid()
    state_dir.kill_daemon()
    os.kill(server, signal.SIGKILL)
    client.kill()
    assert state_dir.paths.socket.exists(), "expected a stale socket"
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        assert state_dir.call("GET", "job") == "1"


@pytest.mark.extended
def test_forked_child_keeps_server_running(state_dir: StateDir) -> None:
    client = state_dir.start_client()
    client.wait_attached()
    child = client.execute("fork")
    assert client.process.wait(30) == 0
    assert child != client.process.pid
    assert FileLock.try_acquire(state_dir.paths.clients_lock, shared=False) is None
    assert client.execute("PING") == "PONG"
    client.detach()
    state_dir.wait_until_stopped()


@pytest.mark.slow
def test_close_in_forked_child_does_not_detach_parent(state_dir: StateDir) -> None:
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms) as embedded:
        child = os.fork()
        if child == 0:
            embedded.close()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        assert FileLock.try_acquire(state_dir.paths.clients_lock, shared=False) is None
        assert state_dir.call("PING") == "PONG"


@pytest.mark.slow
def test_deleted_socket_is_recreated(state_dir: StateDir) -> None:
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        state_dir.call("SET", "job", "1")
        state_dir.paths.socket.unlink()
        state_dir.wait_until_ready()
        assert state_dir.call("GET", "job") == "1"


@pytest.mark.slow
def test_close_is_idempotent(state_dir: StateDir) -> None:
    embedded = acquire(state_dir.path, linger_ms=state_dir.linger_ms)
    embedded.close()
    embedded.close()
    state_dir.wait_until_stopped()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["with spaces  and 'quotes\"", "größe-队列", "l" * 120 + "/" + "m" * 100])
@pytest.mark.sample(1)
def test_supports_unusual_state_dir_paths(make_state_dir: Callable[[str], StateDir], name: str) -> None:
    state_dir = make_state_dir(name)
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        state_dir.call("SET", "job", "1")
    state_dir.wait_until_stopped()
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms) as embedded:
        assert state_dir.call("GET", "job") == "1"
        assert embedded.socket_path.parent.stat().st_mode & 0o777 == 0o700
