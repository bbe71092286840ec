"""Faults specific to the synchronous connector."""

import threading
import time
from typing import Any

import pytest

from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connection import SyncConnection
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import DisconnectedError
from tests.faults.connector.scripted_server import ScriptedConnection, scripted_server
from tests.support.fakes import FixedRandom
from tests.support.servers import RealServer


def test_threads_share_a_connector(server: RealServer) -> None:
    mismatches: list[object] = []
    with SyncConnector(ConnectionOptions(url=server.url)) as client:

        def work(name: int) -> None:
            for number in range(200):
                text = b"%d-%d" % (name, number)
                if (reply := client.command("ECHO", text)) != text:
                    mismatches.append(reply)

        threads = [threading.Thread(target=work, args=(name,)) for name in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert mismatches == []


def test_waiting_for_the_lock_respects_reply_timeout(server: RealServer) -> None:
    with (
        SyncConnector(ConnectionOptions(url=server.url)) as client,
        SyncConnector(ConnectionOptions(url=server.url)) as other,
    ):
        client.command("PING")
        (node,) = client._nodes.values()
        thread = threading.Thread(target=lambda: client.command("BLPOP", "held", 0, reply_timeout_ms=60_000))
        thread.start()
        while node.lock.acquire(False):  # Wait until the thread holds the lock.
            node.lock.release()
        with pytest.raises(DisconnectedError, match="other threads"):
            client.command("PING", reply_timeout_ms=20)
        other.command("RPUSH", "held", "x")
        thread.join()


def test_ping_detects_dead_idle_connection_before_the_call() -> None:
    options: dict[str, Any] = {"ping_interval": 0.001, "reply_timeout": 0.1, "reconnect_delay": 0.001}
    with scripted_server(lambda conn: conn.stop_replying(b"PING"), ScriptedConnection.serve) as peer:
        with SyncConnector.connect(ConnectionOptions(url=peer.url, **options)) as client:
            time.sleep(0.002)  # Exceed the ping interval.
            assert client.command("ECHO", "a", reply_timeout_ms=10_000) == b"a"
        assert peer.connections == 2


def test_reconnect_delay_grows_exponentially() -> None:
    delays: list[float] = []

    options = ConnectionOptions(url="unix:///nowhere", reply_timeout=10)

    def stop_after_seven(seconds: float) -> None:
        delays.append(seconds)
        if len(delays) == 7:
            raise KeyboardInterrupt

    client = SyncConnector(options, rng=FixedRandom(0.0), sleep=stop_after_seven)
    with client, pytest.raises(KeyboardInterrupt):
        client.command("PING")
    assert delays == [0.1, 0.2, 0.4, 0.8, 1.0, 1.0, 1.0]


def only_connection(client: SyncConnector) -> SyncConnection:
    (node,) = client._nodes.values()
    assert node.connection is not None
    return node.connection


def test_interrupted_call_leaves_no_stale_reply(server: RealServer) -> None:
    with SyncConnector(ConnectionOptions(url=server.url)) as client:
        client.command("PING")
        connection = only_connection(client)
        original = connection._feed

        def interrupted(data: bytes) -> object:
            original(data)
            raise KeyboardInterrupt

        connection._feed = interrupted  # type: ignore[method-assign, assignment]
        with pytest.raises(KeyboardInterrupt):
            client.command("ECHO", "theirs")
        assert client.command("ECHO", "mine") == b"mine"


def test_connecting_respects_reply_timeout(server: RealServer) -> None:
    options = ConnectionOptions(url=server.url, connect_timeout=60, reply_timeout=60)
    with SyncConnector(options) as client:
        server.freeze()
        try:
            with pytest.raises(DisconnectedError, match="Timed out connecting"):
                client.command("PING", reply_timeout_ms=100)
        finally:
            server.thaw()
        assert client.command("PING") == b"PONG"
