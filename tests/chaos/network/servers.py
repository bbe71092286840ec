"""A primary on the first host and a replica on each of the others, set up as the high-availability guide recommends."""

import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path

from echomq.protocol.keys import SLOT_COUNT
from tests.chaos.network.hosts import NAME, Host, Network
from tests.support.topologies import ClusterDeployment, Deployment, Node, SentinelDeployment, replicate, wait_until

SERVICE = "echomq"
FAILURE_TIMEOUT_MS = 5000
_PORT = 6379


class HostNode(Node):
    """A server or a sentinel on a host. The harness reaches it through its Unix socket, whatever the network does."""

    is_cut_off = False

    def __init__(self, directory: Path, host: Host, port: int, arguments: tuple[str, ...], config: str) -> None:
        path = directory / "server.conf"
        path.write_text(config)
        arguments = ("--bind", host.address, "--protected-mode", "no", *arguments)
        super().__init__(directory, port=port, persistent=False, arguments=arguments, config=path)
        self.host, self.announced_port = host.address, port
        self._program = [*host.prefix, *self._program]

    @property
    def is_available(self) -> bool:
        return super().is_available and not self.is_cut_off


@dataclass
class NamedDeployment(Deployment):
    """Servers behind one host name. The harness does what the operator of a managed service would."""

    network: Network

    @property
    def url(self) -> str:
        return f"valkey://{NAME}:{_PORT}"

    def wait_for_promotion(self, old: Node) -> Node:
        if not old.is_available:
            time.sleep(FAILURE_TIMEOUT_MS / 1000)
        _, new, replica = self.servers
        replica.call("REPLICAOF", new.host, new.port)
        new.call("REPLICAOF", "NO", "ONE")
        self.network.point_name(new.host)
        return new


class Servers:
    """Starts one of the three kinds of deployment. The first host's server or sentinel comes first in its URL."""

    def __init__(self, stack: ExitStack, network: Network, directory: Path, module: str | None) -> None:
        self.nodes: list[HostNode] = []
        self._stack, self._network, self._directory = stack, network, directory
        self._arguments = ("--repl-diskless-sync-delay", "0", *(("--loadmodule", module) if module else ()))

    def start_named(self) -> Deployment:
        return NamedDeployment(self._start_replicated([_PORT] * 3), None, None, self._network)

    def start_sentinel(self) -> Deployment:
        servers = self._start_replicated([_PORT, _PORT + 1, _PORT + 2])  # `Deployment` tells nodes apart by port.
        config = f"""
            sentinel monitor {SERVICE} {servers[0].host} {_PORT} 2
            sentinel down-after-milliseconds {SERVICE} {FAILURE_TIMEOUT_MS}
            sentinel failover-timeout {SERVICE} {FAILURE_TIMEOUT_MS}
        """
        sentinels = [self._start(host, 26379, "--sentinel", config=config) for host in self._network.servers]
        for sentinel in sentinels:  # A stall on a busy machine must not suspend failovers for 30 seconds.
            sentinel.call("SENTINEL", "DEBUG", "tilt-trigger", 600_000)
        deployment = SentinelDeployment(servers, None, None, sentinels, SERVICE, None, None)
        deployment.wait_until_ready()
        return deployment

    def start_cluster(self) -> Deployment:
        """Give the other two primaries one slot each, so that they can vote and all work depends on the first."""
        config = f"""
            cluster-enabled yes
            cluster-node-timeout {FAILURE_TIMEOUT_MS}
            cluster-require-full-coverage no
            cluster-allow-replica-migration no
        """
        hosts = [*self._network.servers, *self._network.servers[1:]]
        servers = [self._start(host, _PORT + i, *self._arguments, config=config) for i, host in enumerate(hosts)]
        for epoch, server in enumerate(servers, start=1):
            server.call("CLUSTER", "SET-CONFIG-EPOCH", epoch)
        for primary, slots in zip(servers, [(2, SLOT_COUNT - 1), (0, 0), (1, 1)], strict=False):
            primary.call("CLUSTER", "ADDSLOTSRANGE", *slots)
        for one, other in combinations(servers, 2):
            other.call("CLUSTER", "MEET", one.host, one.port)
        for replica in servers[3:]:
            replicate(replica, servers[0])
        deployment = _Cluster(servers, None, None, 3)
        deployment.wait_until_ready()
        deployment.wait_for_replication()
        return deployment

    def _start_replicated(self, ports: list[int]) -> list[Node]:
        hosts = self._network.servers
        servers = [self._start(host, port, *self._arguments) for host, port in zip(hosts, ports, strict=True)]
        for replica in servers[1:]:
            replica.call("REPLICAOF", servers[0].host, servers[0].port)
        wait_until(lambda: servers[0].call("INFO", "replication").count(b"state=online") == 2, "the replicas")
        return servers

    def _start(self, host: Host, port: int, *arguments: str, config: str = "") -> Node:
        # The run's own directory can be too long for the path of a Unix socket.
        directory = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="emq-")))
        (directory / "server.log").symlink_to(self._directory / f"server-{host.address}-{port}.log")
        node = HostNode(directory, host, port, arguments, config)
        self._stack.callback(node.kill)
        node.start()
        self.nodes.append(node)
        return node


class _Cluster(ClusterDeployment):
    def wait_for_promotion(self, old: Node) -> Node:
        return wait_until(lambda: new if (new := self.owner(b"any key")) is not old else None, "a promotion")
