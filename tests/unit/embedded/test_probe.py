"""The minimal client used for health checks."""

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from echomq.embedded.probe import ProbeConnection, ServerStatus, info_field, server_status
from echomq.errors import ProtocolError

Peer = Callable[[bytes], Path]


@pytest.fixture
def peer(tmp_path: Path) -> Iterator[Peer]:
    """Start a server that sends a fixed reply one byte at a time and disconnects."""
    threads: list[threading.Thread] = []

    def start(reply: bytes) -> Path:
        path = tmp_path / "s"
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(str(path))
        listener.listen()

        def serve() -> None:
            with listener, listener.accept()[0] as connection:
                connection.recv(1000)
                with contextlib.suppress(OSError):  # the client may disconnect early
                    for byte in reply:
                        connection.sendall(bytes([byte]))

        threads.append(threading.Thread(target=serve))
        threads[-1].start()
        return path

    yield start
    for thread in threads:
        thread.join()


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (b"+PONG\r\n", ServerStatus.READY),
        (b"-LOADING Valkey is loading the dataset in memory\r\n", ServerStatus.LOADING),
        (b"-NOAUTH Authentication required.\r\n", ServerStatus.READY),
        (b"+PO", ServerStatus.ABSENT),
        (b"", ServerStatus.ABSENT),
    ],
)
def test_status_reflects_ping_reply(peer: Peer, reply: bytes, expected: ServerStatus) -> None:
    assert server_status(peer(reply)) is expected


def test_status_is_absent_without_listener(tmp_path: Path) -> None:
    assert server_status(tmp_path / "none") is ServerStatus.ABSENT
    (tmp_path / "stale").touch()
    assert server_status(tmp_path / "stale") is ServerStatus.ABSENT


def test_invalid_resp_raises_protocol_error(peer: Peer) -> None:
    with (
        ProbeConnection.open(peer(b"HTTP/1.1 400 Bad Request\r\n")) as connection,
        pytest.raises(ProtocolError, match="Invalid RESP"),
    ):
        connection.call("PING")


def test_call_times_out_without_reply(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(tmp_path / "s"))
        silent.listen()
        with ProbeConnection.open(tmp_path / "s") as connection, pytest.raises(TimeoutError):
            connection.call("PING", timeout_ms=20)


def test_info_field_matches_whole_name() -> None:
    info = "# Clients\r\nconnected_clients:3\r\nconnected_slaves:1\r\n"
    assert info_field(info, "connected_clients") == "3"
    assert info_field(info, "clients") == ""
