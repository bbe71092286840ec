"""A primary and a replica behind one address, as a managed service offers them, for failovers that undo writes.

    with failover_pair() as pair:
        app = EchoMQ(pair.url)
        pair.detach()  # The replica gets no further writes.
        ...
        pair.promote()  # Everything since `detach` is undone.

Every method blocks; use `asyncio.to_thread` to keep an event loop running.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager

from tests.support.connection import RawConnection
from tests.support.proxy import FaultProxy
from tests.support.servers import RealServer, valkey_server
from tests.support.topologies import wait_until

__all__ = ["FailoverPair", "failover_pair"]


class FailoverPair:
    """Two servers, of which clients reach the primary at `url`."""

    def __init__(self, start_server: Callable[[], RealServer]) -> None:
        self._start_server = start_server
        self.primary = start_server()
        self.replica = self.add_replica()
        self.proxy = FaultProxy(self.primary.unix_path)
        self.url = self.proxy.url

    def detach(self) -> None:
        """Let the replica catch up, and then disconnect it from the primary."""
        _wait_for_writes(self.primary, self.replica)
        self.replica.execute("REPLICAOF", "NO", "ONE")

    def promote(self, *, keeps_connections: bool = False) -> RealServer:
        """Move the address to the detached replica, which gets a replica of its own. Return the old primary.

        The old primary keeps running. With `keeps_connections`, its clients are not disconnected, and stay with it.
        """
        old, self.primary = self.primary, self.replica
        self.replica = self.add_replica()
        self.proxy.unix_path = self.primary.unix_path
        if not keeps_connections:
            self.proxy.disconnect()
        return old

    def close(self) -> None:
        self.proxy.close()

    def add_replica(self) -> RealServer:
        replica = self._start_server()
        replica.execute("REPLICAOF", "127.0.0.1", str(self.primary.port))
        wait_until(lambda: _replication(self.primary).get("slave0", "").count("state=online"), "the replica to connect")
        _wait_for_writes(self.primary, replica)
        return replica


@contextmanager
def failover_pair(*arguments: str) -> Iterator[FailoverPair]:
    """Run the servers, with extra command-line arguments, for the duration of the block."""
    # A diskless synchronization would wait five seconds for further replicas.
    arguments = ("--repl-diskless-sync", "no", *arguments)
    with ExitStack() as stack:
        pair = FailoverPair(lambda: stack.enter_context(valkey_server(*arguments, tcp=True)))
        yield stack.enter_context(closing(pair))


def _wait_for_writes(primary: RealServer, replica: RealServer) -> None:
    offset = int(_replication(primary)["master_repl_offset"])

    def has_caught_up() -> bool:
        info = _replication(replica)
        return info["master_link_status"] == "up" and int(info["slave_repl_offset"]) >= offset

    wait_until(has_caught_up, "the replica to catch up")


def _replication(server: RealServer) -> dict[str, str]:
    with RawConnection(server.unix_path) as connection:
        text = connection.execute("INFO", "replication")
    assert isinstance(text, bytes)
    return dict(line.split(":", 1) for line in text.decode().splitlines() if ":" in line)
