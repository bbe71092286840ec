"""What a server told when it was asked, as plain values. None, or a name that is missing, is what it did not tell."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from echomq.drivers.address import Address

__all__ = ["AclPermissions", "BundledModule", "LoadedModule", "Permission", "ServerLocation", "ServerSnapshot"]


class Permission(StrEnum):
    """Whether the user may do something."""

    GRANTED = "granted"
    PARTIAL = "partly"  # some of the keys
    DENIED = "denied"
    ABSENT = "absent"  # the server has no such command
    UNKNOWN = "unknown"  # it could not be asked


@dataclass(frozen=True, slots=True, kw_only=True)
class AclPermissions:
    """What the user may do. Commands have the names of the access lists, `script|load` and `emq.claim` for instance.

    A command is granted when it may be used on a key that the user may write, or on the channel of the queue. Where
    there is no such key, whether a command that has one is granted is not known.
    """

    queue: str  # the one whose keys and channel were asked about
    is_explicit_queue: bool = True  # that queue was asked for; else it stands for all
    commands: Mapping[str, Permission] = field(default_factory=dict)
    keys: Permission = Permission.UNKNOWN  # emq:{queue}:*
    denied_keys: tuple[str, ...] = ()  # the kinds of these keys that the user may not read and write
    deployment: Permission = Permission.UNKNOWN  # {emq}:*

    def for_command(self, command: str) -> Permission:
        """Return whether the user may run a command."""
        return self.commands.get(command, Permission.UNKNOWN)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadedModule:
    """The module that a server says it has."""

    version: int
    path: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class BundledModule:
    """The module of this installation, if it has one, and what it was built for: `Linux x86_64` for instance.

    `why_not` is why it has none, the end of a sentence.
    """

    path: Path | None
    system: str
    missing_reason: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerLocation:
    """Where the server is."""

    name: str  # for a person, without a password
    address: Address
    is_embedded: bool = False

    @property
    def is_local(self) -> bool:
        """Whether the server runs on this machine, or in a container of it, as far as the address says."""
        return self.address.unix_path is not None or self.address.host in ("localhost", "::1", "127.0.0.1")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSnapshot:
    """All that was found out about one server."""

    location: ServerLocation
    user: str  # the name that access lists know this client by
    resp: int
    version: bytes | None  # that of the deployment
    accepted_versions: tuple[str, ...]
    is_accepted: bool
    round_trip_ms: float
    clock_ahead_ms: int | None  # the server's clock, of this machine's
    hello: Mapping[str, str]
    loaded_module: LoadedModule | None
    bundled_module: BundledModule
    info: Mapping[str, str]
    config: Mapping[str, str]
    cluster: Mapping[str, str]
    permissions: AclPermissions
    rejected_commands: tuple[str, ...]  # the questions that were refused

    def info_int(self, name: str) -> int | None:
        """Return a figure of INFO; None for one that is missing or no whole number."""
        text = self.info.get(name, "")
        return int(text) if text.isascii() and text.isdigit() else None
