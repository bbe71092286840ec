"""What a server told when it was asked, as plain values. None, or a name that is missing, is what it did not tell.

A finding: one thing that was looked at, how it is, and what to do about it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import TypeAlias

from echomq.connector.address import Address

__all__ = [
    "AclPermissions",
    "BundledModule",
    "Fact",
    "Facts",
    "Finding",
    "Level",
    "LoadedModule",
    "Permission",
    "ServerLocation",
    "ServerSnapshot",
    "join_words",
    "note",
    "ok",
    "problem",
]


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


Fact: TypeAlias = "str | int | float | bool | Sequence[str] | None"
Facts: TypeAlias = dict[str, Fact]


class Level(StrEnum):
    """How a thing is."""

    OK = "ok"
    NOTE = "note"  # it works; somebody may want to know
    PROBLEM = "problem"  # jobs are lost, endangered or refused


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One thing that was looked at.

    `check` is its name for programs, `says` one or two sentences, `todo` what to do next, a step each. `facts` are what
    was found, for programs: the names of a check are always the same, and what is not known is None.
    """

    check: str
    level: Level
    message: str
    actions: tuple[str, ...] = ()
    facts: Mapping[str, Fact] = field(default_factory=dict)


def ok(check: str, says: str, **facts: Fact) -> Finding:
    """Return a finding about which nothing has to be done."""
    return Finding(check=check, level=Level.OK, message=says, facts=facts)


def note(check: str, says: str, *todo: str, **facts: Fact) -> Finding:
    """Return a finding that somebody may want to know of."""
    return Finding(check=check, level=Level.NOTE, message=says, actions=todo, facts=facts)


def problem(check: str, says: str, *todo: str, **facts: Fact) -> Finding:
    """Return a finding that loses, endangers or refuses jobs."""
    return Finding(check=check, level=Level.PROBLEM, message=says, actions=todo, facts=facts)


def join_words(words: Sequence[str]) -> str:
    """Return words as a sentence lists them: `a`, `a and b`, `a, b and c`."""
    return " and ".join(filter(None, [", ".join(words[:-1]), *words[-1:]]))
