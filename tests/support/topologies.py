"""Sentinel and Cluster deployments on the loopback interface.

    with sentinel_deployment(failure_timeout_ms=1000) as deployment:
        app = EchoMQ(deployment.url)
        new_primary = deployment.fail(deployment.primary)

    with cluster_deployment(primaries=3, replicas=1) as cluster:
        move = cluster.begin_move(keys.base)
        move.migrate([keys.job(job_id)])
        move.finish()

A Sentinel deployment starts in about a second. A cluster needs two, because a new node rejects writes for that long,
so share one per test module. Every helper blocks; use `asyncio.to_thread` to keep an event loop running.
"""

import secrets
import shutil
import socket
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import combinations, count
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.keys import SLOT_COUNT, QueueKeys, key_slot
from tests.support.connection import CommandPart, RawConnection
from tests.support.servers import RealServer
from tests.support.tls import Certificates, tls_proxy

__all__ = [
    "ClusterDeployment",
    "Deployment",
    "Node",
    "SentinelDeployment",
    "SlotMove",
    "cluster_deployment",
    "replicate",
    "sentinel_deployment",
    "wait_until",
]

_TIMEOUT_S = 90.0  # Only reached when a test fails.
_LOOPBACK = "127.0.0.1"
# The test servers are built without TLS. They connect to each other from this address, which the proxies exempt.
_SERVER_SOURCE = "127.0.0.2"


def wait_until[T](
    condition: Callable[[], T | None], description: str = "the condition", *, timeout_s: float = _TIMEOUT_S
) -> T:
    """Poll until the condition returns a true value, and return that value."""
    deadline = time.monotonic() + timeout_s
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {description}")
        time.sleep(0.02)
    return value


class Node(RealServer):
    """A server or a sentinel in a deployment."""

    host = _LOOPBACK
    announced_port = 0
    """The port that clients use. With TLS it belongs to a proxy, and otherwise it equals `port`."""
    credentials: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"<Node {self.address}>"

    @property
    def address(self) -> str:
        """The announced `host:port`."""
        return f"{self.host}:{self.announced_port}"

    @property
    def is_available(self) -> bool:
        return self.is_running and not self.is_frozen

    @property
    def is_primary(self) -> bool:
        """Whether the node is available and considers itself a primary."""
        return self.is_available and self.call("ROLE")[0] == b"master"

    @property
    def cluster_id(self) -> str:
        """The cluster node id, which is also known while the node is down."""
        lines = (self.directory / "nodes.conf").read_text().splitlines()
        return next(line.split()[0] for line in lines if "myself" in line)

    def connect(self) -> RawConnection:
        """Open an authenticated connection."""
        connection = RawConnection(self.unix_path)
        if self.credentials:
            assert connection.execute("AUTH", *self.credentials) == b"OK"
        return connection

    def call(self, *parts: CommandPart) -> Any:
        """Run one command and return its reply, which must not be an error."""
        try:
            reply = self._call_once(parts)
        except ConnectionError:  # A sentinel disconnects all clients when it changes a node's role.
            reply = self._call_once(parts)
        assert not isinstance(reply, ErrorReply), f"{parts} failed on {self}: {reply}"
        return reply

    def info(self, section: str) -> dict[str, str]:
        return _fields(self.call("INFO", section))

    def _call_once(self, parts: Sequence[CommandPart]) -> Reply:
        with self.connect() as connection:
            return connection.execute(*parts)


@dataclass
class Deployment:
    """What Sentinel and Cluster deployments have in common."""

    servers: list[Node]
    """Every data node, whatever its current role."""
    tls: Certificates | None
    password: str | None

    @property
    def url(self) -> str:
        raise NotImplementedError

    def owner(self, key: bytes) -> Node:
        """Return the primary that currently serves a key."""
        raise NotImplementedError

    def wait_for_promotion(self, old: Node) -> Node:
        """Wait until a replica has replaced a primary and every available node agrees. Return the new primary."""
        raise NotImplementedError

    @property
    def available(self) -> list[Node]:
        """The data nodes that are neither stopped nor frozen."""
        return [server for server in self.servers if server.is_available]

    def call_all(self, *parts: CommandPart) -> list[Any]:
        """Run a command, such as ACL SETUSER, on every available data node."""
        return [server.call(*parts) for server in self.available]

    def flush(self) -> None:
        """Delete all keys."""
        for server in self.available:
            if server.is_primary:
                server.call("FLUSHALL")

    def replicas_of(self, primary: Node) -> list[Node]:
        """Return the available nodes that are configured to replicate a primary."""
        port = str(primary.announced_port)
        return [server for server in self.available if server.info("replication").get("master_port") == port]

    def wait_for_replication(self) -> None:
        """Wait until every available replica is online and has all writes made so far."""
        for primary in self.available:
            for replica in self.replicas_of(primary):
                _wait_for_replica(primary, replica)

    def fail(self, primary: Node, *, freeze: bool = False) -> Node:
        """Kill or freeze a primary, wait for the promotion and return the new primary."""
        if freeze:
            primary.freeze()
        else:
            primary.kill()
        return self.wait_for_promotion(primary)

    def rejoin(self, node: Node) -> None:
        """Restart or thaw a replaced primary and wait until it is an up-to-date replica."""
        if node.is_running:
            node.thaw()
        else:
            node.start()
        wait_until(lambda: node.info("replication").get("master_link_status") == "up", f"{node} to rejoin")
        self.wait_for_replication()

    def _url(self, suffix: str, seeds: Iterable[Node], path: str = "", **query: str | None) -> str:
        scheme = "valkeys" if self.tls else "valkey"
        userinfo = f":{self.password}@" if self.password else ""
        query["ssl_ca_certs"] = str(self.tls.ca) if self.tls else None
        options = urlencode({name: value for name, value in query.items() if value}, safe="/")
        hosts = ",".join(seed.address for seed in seeds)
        return f"{scheme}{suffix}://{userinfo}{hosts}{path}{'?' if options else ''}{options}"

    def node_url(self, node: Node) -> str:
        """Return the plain URL of one node."""
        return self._url("", [node])


@dataclass
class SentinelDeployment(Deployment):
    """A primary, its replicas and three sentinels."""

    sentinels: list[Node]
    service: str
    sentinel_username: str | None
    sentinel_password: str | None

    @property
    def url(self) -> str:
        return self._url(
            "+sentinel",
            self.sentinels,
            f"/{self.service}",
            sentinel_username=self.sentinel_username,
            sentinel_password=self.sentinel_password,
        )

    @property
    def primary(self) -> Node:
        """The primary according to the sentinels, once they agree. It may be down."""
        return wait_until(self._agreed_primary, "the sentinels to agree")

    @property
    def replicas(self) -> list[Node]:
        primary = self.primary
        return [server for server in self.servers if server is not primary]

    def owner(self, key: bytes) -> Node:
        return self.primary

    def wait_for_promotion(self, old: Node) -> Node:
        def promoted() -> Node | None:
            primary = self._agreed_primary()
            return primary if primary and primary is not old and primary.is_primary else None

        return wait_until(promoted, f"a replica to replace {old}")

    def configure(self, name: str, value: int) -> None:
        """Change a setting of the service, such as `down-after-milliseconds`, on every sentinel."""
        for sentinel in self.sentinels:
            sentinel.call("SENTINEL", "SET", self.service, name, value)

    def switch_over(self, *, coordinated: bool = False) -> Node:
        """Promote a replica with SENTINEL FAILOVER, and return it.

        The old primary accepts writes for a moment, which are lost, unless the failover is coordinated (Valkey 9).
        """
        old = self.primary
        command = ("SENTINEL", "FAILOVER", self.service, *(["COORDINATED"] if coordinated else []))
        with next(sentinel for sentinel in self.sentinels if sentinel.is_available).connect() as connection:
            wait_until(lambda: connection.execute(*command) == b"OK", "a usable replica")
        return self.wait_for_promotion(old)

    def rejoin(self, node: Node) -> None:
        super().rejoin(node)
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        """Wait until every available sentinel could perform a failover."""
        self.wait_for_replication()
        wait_until(lambda: all(self._is_ready(s) for s in self.sentinels if s.is_available), "the sentinels")

    def _is_ready(self, sentinel: Node) -> bool:
        replicas, peers = (
            [dict(zip(entry[::2], entry[1::2], strict=True)) for entry in sentinel.call("SENTINEL", kind, self.service)]
            for kind in ("REPLICAS", "SENTINELS")
        )
        usable = sum(entry[b"flags"] == b"slave" and entry[b"master-link-status"] == b"ok" for entry in replicas)
        connected = sum(entry[b"flags"] in (b"sentinel", b"sentinel,master_down") for entry in peers)
        return usable >= len(self.available) - 1 and connected >= sum(s.is_available for s in self.sentinels) - 1

    def _agreed_primary(self) -> Node | None:
        ports = {
            int(sentinel.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self.service)[1])
            for sentinel in self.sentinels
            if sentinel.is_available
        }
        return next((server for server in self.servers if ports == {server.announced_port}), None)


@dataclass
class ClusterDeployment(Deployment):
    """A cluster. Wherever a helper takes a key, `QueueKeys.base` stands for the whole queue."""

    primary_count: int

    @property
    def url(self) -> str:
        return self._url("+cluster", self.servers[:3])

    @property
    def primaries(self) -> list[Node]:
        """The available primaries, including those without slots."""
        return [server for server in self.servers if server.is_primary]

    @property
    def supports_atomic_migration(self) -> bool:
        return any(self.available[0].call("COMMAND", "INFO", "cluster|migrateslots"))

    def owner(self, key: bytes) -> Node:
        """Return the owner of a key's slot, once the available nodes agree. It may be down."""
        return wait_until(lambda: self._agreed_owner(key_slot(key)), f"the nodes to agree on the owner of {key!r}")

    def other_primary(self, key: bytes) -> Node:
        """Return an available primary that does not own a key."""
        owner = self.owner(key)
        return next(primary for primary in self.primaries if primary is not owner)

    def queue_on(self, node: Node, prefix: str = "q") -> str:
        """Return a queue name that starts with `prefix` and whose slot belongs to `node`."""
        ranges = wait_until(
            lambda: [slots for slots, owner in self._slot_map(self.available[0]) if owner is node],
            f"the slots of {node} to be known",
        )
        names = (f"{prefix}{number}" for number in count())
        return next(name for name in names if any(key_slot(QueueKeys(name).base) in slots for slots in ranges))

    def wait_for_promotion(self, old: Node) -> Node:
        group = self._replication_group(old)
        replicas = [server for server in self.servers if self._replication_group(server) == group and server is not old]

        def promoted() -> Node | None:
            owners = [{owner for _, owner in self._slot_map(server)} for server in self.available]
            return next((r for r in replicas if all(r in seen and old not in seen for seen in owners)), None)

        new = wait_until(promoted, f"a replica to replace {old}")
        self.wait_until_ready()
        return new

    def switch_over(self, primary: Node) -> Node:
        """Promote a replica with CLUSTER FAILOVER, which loses no writes, and return it."""
        self.replicas_of(primary)[0].call("CLUSTER", "FAILOVER")
        return self.wait_for_promotion(primary)

    def rejoin(self, node: Node) -> None:
        super().rejoin(node)
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        """Wait until every available node serves requests, and knows the role and the primary of the others.

        Gossip spreads a replica's role before its primary's id, and a failover request is ignored in between.
        """

        def is_ready() -> bool:
            views = {
                server: {fields[0]: (fields[2].removeprefix("myself,"), fields[3]) for fields in _cluster_nodes(server)}
                for server in self.available
            }
            roles = {server.cluster_id: view[server.cluster_id] for server, view in views.items()}
            return all(
                _fields(server.call("CLUSTER", "INFO"))["cluster_state"] == "ok" and roles.items() <= view.items()
                for server, view in views.items()
            )

        wait_until(is_ready, "the cluster to be ready")

    def begin_move(self, key: bytes, target: Node | None = None) -> "SlotMove":
        """Mark a key's slot as migrating to `target` (by default, another primary) without moving any keys."""
        move = SlotMove(self, key_slot(key), self.owner(key), target or self.other_primary(key))
        move.target.call("CLUSTER", "SETSLOT", move.slot, "IMPORTING", move.source.cluster_id)
        move.source.call("CLUSTER", "SETSLOT", move.slot, "MIGRATING", move.target.cluster_id)
        return move

    def move_slot(self, key: bytes, target: Node | None = None) -> Node:
        """Move a key's slot in batches, as `valkey-cli --cluster reshard` does, and return the new owner."""
        move = self.begin_move(key, target)
        move.finish()
        return move.target

    def move_slot_atomically(self, key: bytes, target: Node | None = None) -> Node:
        """Move a key's slot with CLUSTER MIGRATESLOTS (Valkey 9 or later), and return the new owner."""
        slot, source, target = key_slot(key), self.owner(key), target or self.other_primary(key)

        def migrations() -> dict[bytes, dict[bytes, Any]]:
            entries = [dict(zip(e[::2], e[1::2], strict=True)) for e in source.call("CLUSTER", "GETSLOTMIGRATIONS")]
            return {entry[b"name"]: entry for entry in entries}

        earlier = migrations()
        source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", target.cluster_id)
        [name] = migrations().keys() - earlier.keys()
        wait_until(lambda: migrations()[name][b"state"] in (b"success", b"failed", b"cancelled"), "the migration")
        assert migrations()[name][b"state"] == b"success", migrations()[name]
        self.wait_for_owner(slot, target)
        return target

    def wait_for_owner(self, slot: int, node: Node) -> None:
        wait_until(lambda: self._agreed_owner(slot) is node, f"{node} to own slot {slot}")

    def _replication_group(self, node: Node) -> int:
        return self.servers.index(node) % self.primary_count

    def _slot_map(self, observer: Node) -> list[tuple[range, Node]]:
        by_port = {server.announced_port: server for server in self.servers}
        entries = observer.call("CLUSTER", "SLOTS")
        return [(range(first, last + 1), by_port[primary[1]]) for first, last, primary, *_ in entries]

    def _agreed_owner(self, slot: int) -> Node | None:
        owners = {next((o for slots, o in self._slot_map(server) if slot in slots), None) for server in self.available}
        return owners.pop() if len(owners) == 1 else None


@dataclass(frozen=True)
class SlotMove:
    """A legacy slot migration in progress. Until `finish`, the slot's keys are split between two nodes."""

    cluster: ClusterDeployment
    slot: int
    source: Node
    target: Node

    def remaining(self, limit: int = 1_000_000) -> list[bytes]:
        """Return the keys that are still on the source."""
        keys: list[bytes] = self.source.call("CLUSTER", "GETKEYSINSLOT", self.slot, limit)
        return keys

    def migrate(self, keys: Sequence[bytes]) -> None:
        """Move these keys to the target. Keys that do not exist are ignored."""
        auth = ("AUTH", self.cluster.password) if self.cluster.password else ()
        self.source.call("MIGRATE", _LOOPBACK, self.target.port, "", 0, 60_000, *auth, "KEYS", *keys)

    def step(self, batch_size: int = 10) -> bool:
        """Move one batch of keys. Return False if none were left."""
        if keys := self.remaining(batch_size):
            self.migrate(keys)
        return bool(keys)

    def finish(self) -> None:
        """Move the remaining keys, assign the slot to the target and wait until every node knows."""
        while self.step(100):
            pass
        # The target takes the next epoch that it knows of. If it lags behind, its claim on the slot would lose.
        wait_until(self._target_knows_latest_epoch, "the configuration epoch to spread")
        for node in dict.fromkeys([self.target, self.source, *self.cluster.primaries]):
            if node.is_primary:  # A node that loses its last slot may become a replica.
                node.call("CLUSTER", "SETSLOT", self.slot, "NODE", self.target.cluster_id)
        self.cluster.wait_for_owner(self.slot, self.target)

    def _target_knows_latest_epoch(self) -> bool:
        epochs = {
            node: _fields(node.call("CLUSTER", "INFO"))["cluster_current_epoch"] for node in self.cluster.primaries
        }
        return int(epochs[self.target]) == max(map(int, epochs.values()))


@contextmanager
def sentinel_deployment(
    *arguments: str,
    replicas: int = 1,
    service: str = "echomq",
    failure_timeout_ms: int = 60_000,
    password: str | None = None,
    sentinel_username: str | None = None,
    sentinel_password: str | None = None,
    tls: Certificates | None = None,
    module: str | None = None,
    persistent: bool = False,
    port_range: Sequence[int] = (),
) -> Iterator[SentinelDeployment]:
    """Run a primary, its replicas and three sentinels for the duration of the block.

    Args:
        *arguments: Extra command-line arguments for the data nodes.
        replicas: The number of replicas.
        service: The name under which the sentinels monitor the primary.
        failure_timeout_ms: How long a primary must be unreachable before it is replaced. The default is long, so that a
            busy machine does not cause a failover, which can repeat jobs.
        password: The password of the default user on the data nodes.
        sentinel_username: The ACL user on the sentinels. Requires `sentinel_password`.
        sentinel_password: The password on the sentinels.
        tls: Require TLS from clients. All nodes are then announced as `localhost`.
        module: The path of a module to load on the data nodes.
        persistent: Enable the append-only file.
        port_range: The ports to choose from. By default, the kernel chooses.
    """
    with ExitStack() as stack:
        factory = _NodeFactory(stack, tls, "localhost" if tls else _LOOPBACK, port_range)
        servers: list[Node] = []
        for _ in range(1 + replicas):
            ports = factory.reserve_ports()
            settings = [*_data_arguments(password, module), "--replica-announce-ip", factory.host]
            settings += ["--replica-announce-port", str(ports.announced)]
            settings += ["--replicaof", factory.host, str(servers[0].announced_port)] if servers else []
            auth = (password,) if password else ()
            servers.append(factory.start(ports, [*settings, *arguments], auth, persistent=persistent))
        for replica in servers[1:]:
            _wait_for_replica(servers[0], replica)

        common = [
            f"sentinel resolve-hostnames {_yes_no(bool(tls))}",
            f"sentinel announce-hostnames {_yes_no(bool(tls))}",
            f"sentinel announce-ip {factory.host}",
            f"sentinel monitor {service} {factory.host} {servers[0].announced_port} 2",
            f"sentinel down-after-milliseconds {service} {failure_timeout_ms}",
            # A split vote is repeated after twice this time.
            f"sentinel failover-timeout {service} 2000",
            *(f"sentinel known-replica {service} {factory.host} {replica.announced_port}" for replica in servers[1:]),
            *([f"sentinel auth-pass {service} {password}"] if password else []),
            *_sentinel_auth(sentinel_username, sentinel_password),
        ]
        # Listing the peers saves the seconds that discovering them would take.
        peers = {secrets.token_hex(20): factory.reserve_ports() for _ in range(3)}
        credentials = tuple(part for part in (sentinel_username, sentinel_password) if part)
        sentinels = []
        for name, ports in peers.items():
            config = [*common, f"sentinel myid {name}", f"sentinel announce-port {ports.announced}"]
            config += [
                f"sentinel known-sentinel {service} {factory.host} {peer_ports.announced} {peer}"
                for peer, peer_ports in peers.items()
                if peer != name
            ]
            sentinels.append(factory.start(ports, ["--sentinel"], credentials, config=config))
            # A stall on a busy machine must not suspend failovers for 30 seconds ("tilt").
            sentinels[-1].call("SENTINEL", "DEBUG", "tilt-trigger", 600_000, "info-period", 500, "publish-period", 500)
            # A sentinel reconnects at most once per ping period, by default a second. If that is not well below the
            # failure timeout, it can declare a primary down right after promoting it, and fail over again.
            sentinels[-1].call("SENTINEL", "DEBUG", "ping-period", 400)

        deployment = SentinelDeployment(
            servers, tls, password, sentinels, service, sentinel_username, sentinel_password
        )
        deployment.wait_until_ready()
        yield deployment


@contextmanager
def cluster_deployment(
    *arguments: str,
    primaries: int = 3,
    replicas: int = 0,
    failure_timeout_ms: int | None = None,
    require_full_coverage: bool = False,
    hostnames: bool = False,
    password: str | None = None,
    tls: Certificates | None = None,
    module: str | None = None,
    persistent: bool = False,
) -> Iterator[ClusterDeployment]:
    """Run a cluster for the duration of the block. The first `primaries` servers share the slots evenly, in order.

    Args:
        *arguments: Extra command-line arguments for every node.
        primaries: The number of primaries. An automatic failover needs at least three.
        replicas: The number of replicas per primary.
        failure_timeout_ms: The `cluster-node-timeout`. Defaults to 1000 with replicas and 3000 without.
        require_full_coverage: Whether all nodes stop serving when one slot is unavailable.
        hostnames: Announce the nodes as `localhost` instead of by IP address.
        password: The password of the default user.
        tls: Require TLS from clients. Implies `hostnames`.
        module: The path of a module to load.
        persistent: Enable the append-only file.
    """
    with ExitStack() as stack:
        factory = _NodeFactory(stack, tls, "localhost" if tls or hostnames else _LOOPBACK)
        common = [*_data_arguments(password, module), "--cluster-enabled", "yes", "--cluster-announce-ip", _LOOPBACK]
        common += ["--cluster-node-timeout", str(failure_timeout_ms or (1000 if replicas else 3000))]
        common += ["--cluster-require-full-coverage", _yes_no(require_full_coverage)]
        common += ["--cluster-replica-validity-factor", "0", "--cluster-allow-replica-migration", "no"]
        if factory.host != _LOOPBACK:
            common += ["--cluster-announce-hostname", factory.host, "--cluster-preferred-endpoint-type", "hostname"]
        bus_ports: dict[Node, int] = {}
        for index in range(primaries * (1 + replicas)):
            ports, bus_port = factory.reserve_ports(), factory.reserve_port()
            settings = [*common, "--cluster-port", str(bus_port), "--cluster-announce-bus-port", str(bus_port)]
            settings += ["--cluster-announce-port", str(ports.announced), *arguments]
            node = factory.start(ports, settings, (password,) if password else (), persistent=persistent)
            bus_ports[node] = bus_port
            node.call("CLUSTER", "SET-CONFIG-EPOCH", index + 1)
            if index < primaries:
                first, end = (SLOT_COUNT * bound // primaries for bound in (index, index + 1))
                node.call("CLUSTER", "ADDSLOTSRANGE", first, end - 1)

        servers = list(bus_ports)
        for one, other in combinations(servers, 2):
            other.call("CLUSTER", "MEET", _LOOPBACK, one.announced_port, bus_ports[one])
        for index, replica in enumerate(servers[primaries:]):
            replicate(replica, servers[index % primaries])
        # Without full coverage, a node reports "ok" even before it has learned of the others' slots.
        wait_until(
            lambda: all(
                int(_fields(s.call("CLUSTER", "INFO"))["cluster_slots_assigned"]) == SLOT_COUNT for s in servers
            ),
            "every node to know all slots",
        )
        deployment = ClusterDeployment(servers, tls, password, primaries)
        deployment.wait_until_ready()
        deployment.wait_for_replication()
        yield deployment


@dataclass(frozen=True)
class _Ports:
    listening: int
    announced: int


@dataclass(frozen=True)
class _NodeFactory:
    """Starts nodes and registers their cleanup."""

    stack: ExitStack
    tls: Certificates | None
    host: str
    port_range: Sequence[int] = ()

    def reserve_port(self) -> int:
        """Return a port that the kernel gives to nobody else, even while its server is down."""
        placeholder = self.stack.enter_context(socket.socket())
        # The server can bind the same port because this socket never listens.
        placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        placeholder.bind((_LOOPBACK, next(filter(_is_unused, self.port_range), 0)))
        port: int = placeholder.getsockname()[1]
        return port

    def reserve_ports(self) -> _Ports:
        port = self.reserve_port()
        return _Ports(port, self.reserve_port() if self.tls else port)

    def start(
        self,
        ports: _Ports,
        arguments: Sequence[str],
        credentials: tuple[str, ...],
        *,
        persistent: bool = False,
        config: Sequence[str] = (),
    ) -> Node:
        directory = Path(tempfile.mkdtemp(prefix="emq-"))
        self.stack.callback(shutil.rmtree, directory, ignore_errors=True)
        path = directory / "server.conf"
        if config:
            path.write_text("\n".join(config) + "\n")
        source = ("--bind-source-addr", _SERVER_SOURCE) if self.tls else ()
        node = Node(
            directory,
            port=ports.listening,
            persistent=persistent,
            arguments=(*source, *arguments),
            config=path if config else None,
        )
        node.host, node.announced_port, node.credentials = self.host, ports.announced, credentials
        node.is_exclusive = "--sentinel" in arguments
        if self.tls:
            proxy = tls_proxy(node.unix_path, self.tls, port=ports.announced, plaintext_from=_SERVER_SOURCE)
            self.stack.enter_context(proxy)
        self.stack.callback(node.kill)
        node.start()
        return node


def _is_unused(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((_LOOPBACK, port))
        except OSError:
            return False
    return True


def _data_arguments(password: str | None, module: str | None) -> list[str]:
    arguments = ["--repl-diskless-sync-delay", "0"]
    arguments += ["--requirepass", password, "--masterauth", password] if password else []
    return arguments + (["--loadmodule", module] if module else [])


def _sentinel_auth(username: str | None, password: str | None) -> list[str]:
    if username is None:
        return [f"requirepass {password}"] if password else []
    return [
        "user default off",
        f"user {username} on >{password} allchannels +@all",
        f"sentinel sentinel-user {username}",
        f"sentinel sentinel-pass {password}",
    ]


def replicate(replica: Node, primary: Node) -> None:
    with replica.connect() as connection:
        wait_until(lambda: connection.execute("CLUSTER", "REPLICATE", primary.cluster_id) == b"OK", "the nodes to meet")


def _wait_for_replica(primary: Node, replica: Node) -> None:
    online = f"port={replica.announced_port},state=online", f"port={replica.port},state=online"
    wait_until(
        lambda: any(text in value for value in primary.info("replication").values() for text in online),
        f"{replica} to be online",
    )
    offset = int(primary.info("replication")["master_repl_offset"])

    def has_caught_up() -> bool:
        info = replica.info("replication")
        return info["master_link_status"] == "up" and int(info["slave_repl_offset"]) >= offset

    wait_until(has_caught_up, f"{replica} to catch up")


def _cluster_nodes(observer: Node) -> list[list[str]]:
    return [line.split() for line in observer.call("CLUSTER", "NODES").decode().splitlines()]


def _fields(text: bytes) -> dict[str, str]:
    return dict(line.split(":", 1) for line in text.decode().splitlines() if ":" in line)


def _yes_no(value: bool) -> str:
    return "yes" if value else "no"
