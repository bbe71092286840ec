"""Faults that only plain threads can meet."""

import threading
import time
from typing import Any

import pytest

from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import DisconnectedError
from tests.faults.connector.scripted_server import ScriptedConnection, scripted_server
from tests.support.servers import RealServer


def test_threads_share_a_client(server: RealServer) -> None:
    wrong: list[object] = []
    with SyncConnector(ConnectionOptions(url=server.url)) as client:

        def work(name: int) -> None:
            for number in range(200):
                text = b"%d-%d" % (name, number)
                if (got := client.command("ECHO", text)) != text:
                    wrong.append(got)

        threads = [threading.Thread(target=work, args=(name,)) for name in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert wrong == []


def test_a_call_behind_a_long_one_waits_no_longer_than_its_own_time(server: RealServer) -> None:
    with (
        SyncConnector(ConnectionOptions(url=server.url)) as client,
        SyncConnector(ConnectionOptions(url=server.url)) as other,
    ):
        thread = threading.Thread(target=lambda: client.command("BLPOP", "held", 0, reply_timeout_ms=60_000))
        thread.start()
        while client._lock.acquire(False):  # until the thread has it
            client._lock.release()
        with pytest.raises(DisconnectedError, match="other threads"):
            client.command("PING", reply_timeout_ms=20)
        other.command("RPUSH", "held", "x")
        thread.join()


def test_an_idle_link_that_died_in_silence_is_found_by_ping_before_the_call() -> None:
    options: dict[str, Any] = {"ping_interval": 0.001, "reply_timeout": 0.1, "reconnect_delay": 0.001}
    with scripted_server(lambda talk: talk.stop_replying(b"PING"), ScriptedConnection.serve) as peer:
        with SyncConnector.connect(ConnectionOptions(url=peer.url, **options)) as client:
            time.sleep(0.002)  # the idle time itself is what is tested
            assert client.command("ECHO", "a", reply_timeout_ms=10_000) == b"a"
        assert peer.connections == 2


def test_the_pauses_between_two_connects_grow() -> None:
    pauses: list[float] = []

    class Still:
        def fraction(self) -> float:
            return 0.0

    options = ConnectionOptions(url="unix:///nowhere", reply_timeout=10)
    client = SyncConnector(options, rng=Still(), sleep=pauses.append)

    def stop_after_seven(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 7:
            raise KeyboardInterrupt

    client._sleep = stop_after_seven
    with client, pytest.raises(KeyboardInterrupt):
        client.command("PING")
    assert pauses == [0.1, 0.2, 0.4, 0.8, 1.6, 2.0, 2.0]


def test_an_exchange_that_is_broken_off_leaves_no_reply_behind(server: RealServer) -> None:
    with SyncConnector(ConnectionOptions(url=server.url)) as client:
        client.command("PING")
        (link,) = client._connections.values()
        plain = link._feed

        def interrupted(data: bytes) -> object:
            plain(data)
            raise KeyboardInterrupt

        link._feed = interrupted  # type: ignore[method-assign, assignment]  # Ctrl-C at the worst moment
        with pytest.raises(KeyboardInterrupt):
            client.command("ECHO", "theirs")
        assert client.command("ECHO", "mine") == b"mine"


def test_a_far_server_is_slept_for() -> None:
    def answer_late(talk: ScriptedConnection) -> None:
        talk.handshake()
        for _ in range(20):
            talk.expect(b"PING")
            time.sleep(0.001)  # the distance itself is what is tested
            talk.send(b"+PONG\r\n")

    with scripted_server(answer_late) as peer, SyncConnector.connect(ConnectionOptions(url=peer.url)) as client:
        (link,) = client._connections.values()
        looked = 0
        plain = link._spin_and_receive

        def count() -> list[Any]:
            nonlocal looked
            looked += link._spins_to_skip == 0
            return plain()

        link._spin_and_receive = count  # type: ignore[method-assign]  # what is counted
        for _ in range(20):
            client.command("PING")
    assert looked <= 5, "one, three, seven, fifteen calls are slept for in between"


def test_a_server_that_had_answered_before_the_first_look_is_slept_for_when_it_has_not() -> None:
    def answer_late(talk: ScriptedConnection) -> None:
        talk.handshake()
        for _ in range(3):
            talk.expect(b"PING")
            time.sleep(0.001)  # so the first look finds nothing
            talk.send(b"+PONG\r\n")

    with scripted_server(answer_late) as peer, SyncConnector.connect(ConnectionOptions(url=peer.url)) as client:
        (link,) = client._connections.values()
        link._shared_core_skips = 2  # as after an answer that was there at once
        looked: list[int] = []
        plain = link._spin

        def look() -> None:
            looked.append(link._shared_core_skips)
            plain()

        link._spin = look  # type: ignore[method-assign]  # what is counted
        for _ in range(3):
            client.command("PING")
    assert looked == [0], "twice it sleeps at once, then it looks again"


def test_a_call_gives_up_connecting_to_a_silent_server_when_its_own_time_is_over(server: RealServer) -> None:
    options = ConnectionOptions(url=server.url, connect_timeout=60, reply_timeout=60)
    with SyncConnector(options) as client:
        server.freeze()
        try:
            with pytest.raises(DisconnectedError, match="within"):
                client.command("PING", reply_timeout_ms=100)
        finally:
            server.thaw()
        assert client.command("PING") == b"PONG"
