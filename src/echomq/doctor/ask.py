"""Asks a server for all that the findings need. Nothing is changed, and no question needs an administrator.

A question that is refused is remembered and left out.
"""

import platform
import statistics
import time
from collections.abc import Callable, Mapping
from typing import Final

from echomq.doctor.questions import CommandSender, Prober, lines_of, pairs_of, text_of, texts_of
from echomq.doctor.rights_asked import probe_permissions
from echomq.doctor.told import BundledModule, LoadedModule, Permission, ServerLocation, ServerSnapshot
from echomq.embedded.module import missing_module_reason, module_path
from echomq.keys import VERSION_KEY
from echomq.options import ConnectionOptions
from echomq.resp.reply import Reply

__all__ = ["CONFIG_SETTINGS", "collect_snapshot"]

CONFIG_SETTINGS: Final = (
    "appendfsync",
    "echomq.blocking",
    "enable-module-command",
    "min-replicas-to-write",
    "notify-keyspace-events",
    "save",
)
"""The settings that INFO does not tell."""

_SECTIONS: Final = ("server", "clients", "memory", "persistence", "stats", "replication", "commandstats")

_ROUND_TRIPS: Final = 7


def collect_snapshot(
    sender: CommandSender, place: ServerLocation, *, queue: str | None = None, now_s: Callable[[], float] = time.time
) -> ServerSnapshot:
    """Ask a server for all that the findings need. `now_s` is this machine's clock, in Unix seconds.

    `queue` is the one whose keys the rights are asked about, None: one that stands for all; nothing of it is read.
    Raises what losing the connection raises; a refusal is no reason to stop.
    """
    ask = Prober(sender)
    hello = pairs_of(ask.ask("HELLO", "HELLO"))
    version = ask.ask("GET", "GET", VERSION_KEY)
    rights = probe_permissions(ask, queue)
    return ServerSnapshot(
        location=place,
        user=_user(ask, place, may_ask=rights.for_command("acl|whoami") is Permission.GRANTED),
        resp=3 if hello.get("proto") == 3 else 2,
        version=version if isinstance(version, bytes) else None,
        accepted_versions=ConnectionOptions().accepted_versions,
        is_accepted=isinstance(version, bytes) and ConnectionOptions().accepts(version),
        round_trip_ms=_round_trip_ms(ask),
        clock_ahead_ms=_clock_ahead_ms(ask, now_s),
        hello=texts_of(hello),
        loaded_module=_loaded(hello),
        bundled_module=_own(),
        info=_info(ask),
        config=_config(ask),
        cluster=lines_of(ask.ask("CLUSTER INFO", "CLUSTER", "INFO")) if hello.get("mode") == b"cluster" else {},
        permissions=rights,
        rejected_commands=tuple(ask.refused),
    )


def _own() -> BundledModule:
    path, system = module_path(), f"{platform.system()} {platform.machine()}"
    return BundledModule(path=path, system=system, missing_reason=missing_module_reason() if path is None else "")


def _user(ask: Prober, place: ServerLocation, *, may_ask: bool) -> str:
    """Return who we are there: the server knows best, since a certificate may name a user too."""
    reply = ask.ask("ACL WHOAMI", "ACL", "WHOAMI") if may_ask else None
    return text_of(reply) if isinstance(reply, bytes) else place.address.username or "default"


def _round_trip_ms(ask: Prober) -> float:
    """Return what an exchange takes: the median of some, since the first may find caches cold."""
    taken: list[float] = []
    for _ in range(_ROUND_TRIPS):
        start = time.perf_counter()
        ask.ask("GET", "GET", VERSION_KEY)
        taken.append(time.perf_counter() - start)
    return statistics.median(taken) * 1000


def _clock_ahead_ms(ask: Prober, now_s: Callable[[], float]) -> int | None:
    """Return by how much the server's clock is ahead of ours, as in the middle of the exchange."""
    before = now_s()
    reply = ask.ask("TIME", "TIME")
    middle = (before + now_s()) / 2
    match reply:
        case [bytes(seconds), bytes(micros)]:
            return round((int(seconds) + int(micros) / 1e6 - middle) * 1000)
        case _:
            return None


def _loaded(hello: Mapping[str, Reply]) -> LoadedModule | None:
    """Return our module among those that HELLO tells of."""
    modules = hello.get("modules")
    for module in modules if isinstance(modules, list) else ():
        facts = pairs_of(module)
        version, path = facts.get("ver"), facts.get("path")
        if facts.get("name") == b"echomq" and isinstance(version, int):
            return LoadedModule(version=version, path=text_of(path) if isinstance(path, bytes) else None)
    return None


def _info(ask: Prober) -> dict[str, str]:
    found: dict[str, str] = {}
    for section in _SECTIONS:
        found |= lines_of(ask.ask("INFO", "INFO", section))
    return found


def _config(ask: Prober) -> dict[str, str]:
    found: dict[str, str] = {}
    for name in CONFIG_SETTINGS:
        found |= texts_of(pairs_of(ask.ask("CONFIG GET", "CONFIG", "GET", name)))
    return found
