"""The input and output of the checks of `echomq doctor`.

A *snapshot* holds what the doctor has read from a server, a sentinel or all nodes together. A check examines a snapshot
and returns a `Finding`, which the command prints. The *native module* is echomq's optional Valkey module.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from echomq.cli.permissions import Role
from echomq.connector.address import Address
from echomq.connector.options import Durability
from echomq.connector.replicas import parse_replication_info
from echomq.errors import EchoMQError


class Permission(StrEnum):
    """The result of an ACL check."""

    GRANTED = "granted"
    PARTIAL = "partial"  # Only some of the keys are accessible.
    DENIED = "denied"
    ABSENT = "absent"  # The server does not have the command.
    UNKNOWN = "unknown"  # The check could not be run.


@dataclass(frozen=True, slots=True, kw_only=True)
class AclPermissions:
    """The ACL permissions of the connected user.

    Attributes:
        queue: The queue whose keys and channel were checked.
        is_explicit_queue: False if no queue was given and a sample name was checked instead.
        namespace: The namespace of the queue.
        role: The role whose permissions the user needs.
        commands: Permissions by ACL command name, such as `script|load`. Commands that take a key are checked against
            an accessible key, and are `UNKNOWN` if there is none.
        keys: Access to the queue's keys, `emq:{queue}:*`.
        denied_keys: Patterns of the queue's keys that the user cannot both read and write.
        deployment: Access to the keys shared by all queues, `{emq}:*`.
    """

    queue: str
    is_explicit_queue: bool = True
    namespace: str | None = None
    role: Role = Role.WORKER
    commands: Mapping[str, Permission] = field(default_factory=dict)
    keys: Permission = Permission.UNKNOWN
    denied_keys: tuple[str, ...] = ()
    deployment: Permission = Permission.UNKNOWN

    def for_command(self, command: str) -> Permission:
        """Return the permission for a command, or `UNKNOWN` if it was not checked."""
        return self.commands.get(command, Permission.UNKNOWN)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadedModule:
    """The native module that the server has loaded."""

    version: int
    path: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class BundledModule:
    """The native module that ships with this installation."""

    path: Path | None  # None if the module was not built; `missing_reason` explains why.
    system: str  # For example "Linux x86_64".
    missing_reason: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerLocation:
    """The server's address and its display name, which never contains the password."""

    name: str
    address: Address
    is_embedded: bool = False
    accepts_eviction: bool = False

    @property
    def is_local(self) -> bool:
        """Whether the address points to this machine."""
        return self.address.unix_path is not None or self.address.host in ("localhost", "::1", "127.0.0.1")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSnapshot:
    """Everything collected from one server. Values that the server did not report are None or missing."""

    location: ServerLocation
    user: str
    resp: int
    version: bytes | None  # The protocol version stored on the server.
    accepted_versions: tuple[str, ...]
    is_accepted: bool  # Whether `version` is among the protocol versions that this client accepts.
    round_trip_ms: float
    clock_ahead_ms: int | None  # Server clock minus local clock.
    hello: Mapping[str, str]
    loaded_module: LoadedModule | None
    bundled_module: BundledModule
    info: Mapping[str, str]
    config: Mapping[str, str]
    cluster: Mapping[str, str]  # The fields of CLUSTER INFO. Empty outside a cluster.
    permissions: AclPermissions
    rejected_commands: tuple[str, ...]  # The doctor's own queries that failed or were denied, such as "CONFIG GET".
    migrating_slots: tuple[int, ...] = ()
    script_restrictions: tuple[str, ...] = ()  # Commands that the ACL allows, but that fail in a script.

    def info_int(self, name: str) -> int | None:
        """Return an INFO field as an integer, or None if it is missing or not numeric."""
        return _parse_int(self.info.get(name, ""))

    def count_copying_replicas(self) -> int:
        """Return how many of the connected replicas are still receiving or loading the primary's data."""
        info = "\n".join(f"{name}:{value}" for name, value in self.info.items())
        return sum(replica.is_copying for replica in parse_replication_info(info.encode()))

    def config_int(self, name: str) -> int | None:
        """Return a setting as an integer, or None if it is missing or not numeric."""
        return _parse_int(self.config.get(name, ""))


@dataclass(frozen=True, slots=True, kw_only=True)
class SentinelSnapshot:
    """What one sentinel reports about the service. Values that it did not report are None."""

    name: str
    group_size: int | None = None  # The number of sentinels that it knows, including itself.
    lacks_quorum: bool = False
    down_after_ms: int | None = None  # How long the primary must be unreachable before a failover starts.
    hides_replicas: bool = False  # Whether it denies SENTINEL REPLICAS to the user.
    error: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DeploymentSnapshot:
    """Everything collected from all nodes, which are named by `host:port`. A standalone server is one primary.

    Attributes:
        primaries: The primaries that replied. There is at least one.
        unreachable: The errors of the other primaries.
        version_owner: The primary that stores the protocol version.
        sentinels: The sentinels in the URL.
        durability: The level that the application or `ECHOMQ_DURABILITY` asks for.
    """

    primaries: Mapping[str, ServerSnapshot]
    unreachable: Mapping[str, EchoMQError] = field(default_factory=dict)
    version_owner: str = ""
    sentinels: tuple[SentinelSnapshot, ...] = ()
    durability: Durability = field(default_factory=lambda: Durability("memory"))

    @property
    def is_cluster(self) -> bool:
        """Whether the primaries run in cluster mode."""
        return any(snapshot.hello.get("mode") == "cluster" for snapshot in self.primaries.values())


def _parse_int(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdigit() else None


type Fact = str | int | float | bool | Sequence[str] | None
type Facts = dict[str, Fact]


class Level(StrEnum):
    """The severity of a finding."""

    OK = "ok"
    NOTE = "note"  # Works, but may deserve attention.
    PROBLEM = "problem"  # Jobs can be lost or rejected.


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """The result of one check.

    Attributes:
        check: The name of the check.
        level: The severity.
        message: A description for the operator.
        actions: Recommended steps, in order.
        facts: Machine-readable details. A check always uses the same keys, with None for unknown values.
    """

    check: str
    level: Level
    message: str
    actions: tuple[str, ...] = ()
    facts: Mapping[str, Fact] = field(default_factory=dict)


def ok(check: str, message: str, **facts: Fact) -> Finding:
    """Create a finding at level `OK`."""
    return Finding(check=check, level=Level.OK, message=message, facts=facts)


def note(check: str, message: str, *actions: str, **facts: Fact) -> Finding:
    """Create a finding at level `NOTE`."""
    return Finding(check=check, level=Level.NOTE, message=message, actions=actions, facts=facts)


def problem(check: str, message: str, *actions: str, **facts: Fact) -> Finding:
    """Create a finding at level `PROBLEM`."""
    return Finding(check=check, level=Level.PROBLEM, message=message, actions=actions, facts=facts)


def join_words(words: Sequence[str]) -> str:
    """Join words as in `a, b and c`."""
    return " and ".join(filter(None, [", ".join(words[:-1]), *words[-1:]]))
