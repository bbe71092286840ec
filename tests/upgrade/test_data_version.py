"""Only releases with adjacent data versions can use a server."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from echomq import EchoMQ
from echomq.connector import handshake
from echomq.errors import ProtocolVersionError
from echomq.features.transactions import rows as outbox
from echomq.features.transactions import sender
from echomq.protocol.keys import DATA_VERSION_KEY
from tests.support.connection import RawConnection
from tests.support.servers import RealServer
from tests.upgrade.application import Application
from tests.upgrade.snapshot import backend_of, in_memory

Enqueue = Callable[[int], None]


@pytest.fixture
def connection(server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(server.unix_path) as connection:
        connection.execute("FLUSHALL")
        yield connection
        connection.execute("ACL", "SETUSER", "default", "allkeys", "+@all")


@pytest.fixture
def enqueue_as(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> Enqueue:
    """Connects as a release with the given data version, and enqueues a job."""

    def enqueue_as(version: int) -> None:
        monkeypatch.setattr(handshake, "DATA_VERSION", version)
        with EchoMQ(server.url) as app:
            app.jobs("default").enqueue(b"job")

    return enqueue_as


def dump(connection: RawConnection) -> dict[bytes, object]:
    keys = connection.execute("KEYS", "*")
    assert isinstance(keys, list)
    return {key: connection.execute("DUMP", key) for key in keys}


@pytest.mark.parametrize("versions", [(5, 6, 5, 6), (6, 5, 6)], ids=["upgrade", "newer reaches an empty server first"])
def test_adjacent_versions_connect_in_any_order(
    connection: RawConnection, enqueue_as: Enqueue, versions: tuple[int, ...]
) -> None:
    for version in versions:
        enqueue_as(version)
    assert connection.execute("GET", DATA_VERSION_KEY) == b"5 6"


@pytest.mark.parametrize(("stored", "version"), [("5", 7), ("5", 3), ("5 6", 7), ("5 6", 4), ("five", 5), ("", 5)])
def test_other_versions_are_refused_and_change_nothing(
    connection: RawConnection, enqueue_as: Enqueue, stored: str, version: int
) -> None:
    enqueue_as(5)
    connection.execute("SET", DATA_VERSION_KEY, stored)
    before = dump(connection)
    with pytest.raises(ProtocolVersionError) as caught:
        enqueue_as(version)
    assert caught.value.found == stored.encode()
    assert dump(connection) == before


@pytest.mark.parametrize("earlier", [(5,), (5, 6)])
def test_advice_admits_the_new_version_and_ends_the_rollback(
    connection: RawConnection, enqueue_as: Enqueue, earlier: tuple[int, ...]
) -> None:
    for version in earlier:
        enqueue_as(version)
    with pytest.raises(ProtocolVersionError) as caught:
        enqueue_as(7)
    [command] = re.findall("`(.+)`", str(caught.value))
    connection.execute(*command.split())
    enqueue_as(7)
    enqueue_as(6)
    with pytest.raises(ProtocolVersionError):
        enqueue_as(5)


@pytest.mark.parametrize("rules", ["-@write", "-@scripting", "resetkeys %R~*"])
def test_read_only_user_is_checked_but_not_recorded(
    server: RealServer, connection: RawConnection, monkeypatch: pytest.MonkeyPatch, rules: str
) -> None:
    connection.execute("SET", DATA_VERSION_KEY, "5")
    connection.execute("ACL", "SETUSER", "default", *rules.split())
    monkeypatch.setattr(handshake, "DATA_VERSION", 6)
    with EchoMQ(server.url):
        assert connection.execute("GET", DATA_VERSION_KEY) == b"5"
    monkeypatch.setattr(handshake, "DATA_VERSION", 7)
    with pytest.raises(ProtocolVersionError), EchoMQ(server.url):
        pass


@pytest.mark.parametrize(("producer", "left"), [(2, 0), (6, 0), (7, 1)])
def test_relay_leaves_rows_that_are_more_than_one_version_ahead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, producer: int, left: int
) -> None:
    monkeypatch.setattr(outbox, "DATA_VERSION", producer)
    monkeypatch.setattr(sender, "DATA_VERSION", 5)
    application = Application(tmp_path, is_encrypted=False)
    application.outbox.create(application.engine)
    with in_memory(application) as test:
        with application.engine.begin() as transaction:
            application.enqueue("job", "text", "echo", "text", on_commit=transaction)
        [relay] = backend_of(application).create_relays()
        relay.step()
        assert (len(relay.pending(10, failed_only=True)), len(test.enqueued())) == (left, 1 - left)
        relay.close()
