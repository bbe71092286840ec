"""Collect a `DeploymentSnapshot` from every primary and sentinel, for the checks of `echomq doctor`.

A standalone server counts as one primary. A node that does not reply is recorded in the snapshot, so that the doctor
can still report on the other nodes.
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.cli.doctor.collect import CommandSender, parse_map
from echomq.cli.doctor.snapshot import DeploymentSnapshot, SentinelSnapshot, ServerLocation, ServerSnapshot
from echomq.connector.address import Address, Endpoint, tls_context
from echomq.connector.commands import command_call
from echomq.connector.dispatch import LuaDispatcher
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connection import StaleConnectionError, SyncConnection
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import ConnectionFailedError, EchoMQError, OutcomeUnknownError
from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.keys import VERSION_KEY

_SENTINEL_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class _NodeSender:
    """Sends every command to one node, without following redirects."""

    connector: SyncConnector
    node: Address

    def command(self, *parts: bytes | str | int) -> Reply:
        return self.connector.command(*parts, node=self.node)


def collect_deployment(
    connector: SyncConnector,
    endpoint: Endpoint,
    location: ServerLocation,
    collect: Callable[[CommandSender, ServerLocation], ServerSnapshot],
) -> DeploymentSnapshot:
    """Query every primary with `collect`, and every sentinel in the URL.

    Raises:
        EchoMQError: No primary is reachable.
    """
    nodes = sorted(connector.primaries(), key=lambda node: node.location)
    primaries: dict[str, ServerSnapshot] = {}
    unreachable: dict[str, EchoMQError] = {}
    for node in nodes:
        # A single server keeps the name under which the user knows it. Other nodes are named by their addresses.
        name = location.name if node == location.address and len(nodes) == 1 else str(node)
        try:
            primaries[node.location] = collect(_NodeSender(connector, node), replace(location, name=name, address=node))
        except (ConnectionFailedError, OutcomeUnknownError) as error:
            unreachable[node.location] = error
    if not primaries:
        raise next(iter(unreachable.values()))
    service = endpoint.service
    return DeploymentSnapshot(
        primaries=primaries,
        unreachable=unreachable,
        version_owner=connector.node_for(VERSION_KEY).location,
        sentinels=() if service is None else tuple(_probe_sentinel(seed, service) for seed in endpoint.seeds),
    )


def _probe_sentinel(node: Address, service: str) -> SentinelSnapshot:
    calls = [command_call(("SENTINEL", subcommand, service)) for subcommand in ("MASTER", "CKQUORUM", "REPLICAS")]
    options = ConnectionOptions(connect_timeout=_SENTINEL_TIMEOUT_S)
    try:
        tls = None if node.tls is None else tls_context(node.tls)
        with closing(SyncConnection(node, options, LuaDispatcher(), tls)) as connection:
            deadline = SYSTEM_CLOCK.monotonic() + _SENTINEL_TIMEOUT_S
            details, quorum, replicas = connection.exchange(calls, deadline, _SENTINEL_TIMEOUT_S, is_raw=True)
    except StaleConnectionError as stale:
        details = quorum = replicas = stale.error
    except EchoMQError as error:
        details = quorum = replicas = error
    # NOPERM does not count as a failure, because clients need none of these three commands to find the primary.
    if isinstance(details, EchoMQError) or (isinstance(details, ErrorReply) and details.code != "NOPERM"):
        reason = details.text if isinstance(details, ErrorReply) else str(details)
        return SentinelSnapshot(name=node.location, error=reason.rstrip("."))
    fields = parse_map(details)
    others, down_after = fields.get("num-other-sentinels"), fields.get("down-after-milliseconds")
    return SentinelSnapshot(
        name=node.location,
        group_size=int(others) + 1 if isinstance(others, bytes) else None,
        lacks_quorum=isinstance(quorum, ErrorReply) and quorum.code == "NOQUORUM",
        down_after_ms=int(down_after) if isinstance(down_after, bytes) else None,
        hides_replicas=isinstance(replicas, ErrorReply),
    )
