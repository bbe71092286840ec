"""Asks a server for all that the findings need. Nothing is changed, and no question needs an administrator.

A question that is refused is remembered and left out.

Puts plain commands to a server, remembers what was refused, and reads the replies of RESP2 and RESP3 alike.

Asks a server what its user may do.

A short script asks for many things at once (`redis.acl_check_cmd`): the server tells users so about themselves, without
any right but `+eval`. Trying what may be refused would leave traces in the server's log of refusals.

Each command is asked about as it would be sent, with all of its arguments. The server looks for the keys of a command
without seeing whether it has enough arguments for that, and some versions crash where it has not.

One key of each kind that a queue can have, for asking whether a user may use them.
"""

import platform
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

from echomq.cli.doctor.snapshot import (
    AclPermissions,
    BundledModule,
    LoadedModule,
    Permission,
    ServerLocation,
    ServerSnapshot,
)
from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.connector.options import ConnectionOptions
from echomq.embedded.binaries import missing_module_reason, module_path
from echomq.errors import NoPermissionError, ServerError
from echomq.protocol.call import Reply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.ids import JobId
from echomq.protocol.keys import NODE_OWNERS_KEY, VERSION_KEY, QueueKeys

__all__ = [
    "CONFIG_SETTINGS",
    "KEYED_COMMANDS",
    "REQUIRED_COMMANDS",
    "SAMPLE_QUEUE",
    "CommandSender",
    "Prober",
    "collect_snapshot",
    "lines_of",
    "pairs_of",
    "probe_permissions",
    "sample_keys",
    "text_of",
    "texts_of",
]


class CommandSender(Protocol):
    """What sends plain commands."""

    def command(self, *parts: bytes | str | int) -> Reply:
        """Send a command and return its reply. Raises `ServerError` for one that is refused."""
        ...


@dataclass(slots=True)
class Prober:
    """Asks. `refused` has the names of the questions that were refused, and whether it was for want of a right."""

    sender: CommandSender
    refused: dict[str, bool] = field(default_factory=dict)

    def ask(self, name: str, *parts: bytes | str | int) -> Reply:
        """Return the reply, or None for a refusal. Raises what losing the connection raises."""
        try:
            return self.sender.command(*parts)
        except ServerError as error:
            self.refused[name] = isinstance(error, NoPermissionError)
            return None


def pairs_of(reply: Reply) -> dict[str, Reply]:
    """Return a map, which a RESP2 server tells as a list of names and values; empty for anything else."""
    if isinstance(reply, dict):
        return {text_of(name): value for name, value in reply.items()}
    if isinstance(reply, list):
        return {text_of(name): value for name, value in zip(reply[::2], reply[1::2], strict=False)}
    return {}


def texts_of(pairs: Mapping[str, Reply]) -> dict[str, str]:
    """Return the values of a map that are text or numbers, as text."""
    return {name: text_of(value) for name, value in pairs.items() if isinstance(value, bytes | int)}


def lines_of(reply: Reply) -> dict[str, str]:
    """Return the `name:value` lines of INFO and its like; empty for anything else."""
    lines = text_of(reply).splitlines() if isinstance(reply, bytes) else []
    return {name: value for name, mark, value in (line.partition(":") for line in lines) if mark}


def text_of(value: Reply) -> str:
    """Return bytes, or anything else, as text."""
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


_JOB: Final = JobId.from_snowflake(0)
_ANY: Final = "x"


def sample_keys(keys: QueueKeys) -> dict[str, bytes]:
    """Return an example of each kind, by what a person reads: ``emq:{mail}:g:<lane>:pending``.

    Those first that every queue has. A user who may use all of these may use all keys of the queue, unless the access
    list tells jobs, lanes and names apart.
    """
    once = {name: getattr(keys, name) for name in _ONCE}
    others = {
        "job:<id>": keys.job(_JOB),
        "job:<id>:logs": keys.job_logs(_JOB),
        "job:<id>:lock": keys.job_lock(_JOB),
        "job:<id>:result": keys.job_result(_JOB),
        "de:<dedup id>": keys.dedup(_ANY),
        "g:<lane>:pending": keys.lane(_ANY),
        "schedules:<name>": keys.schedule_record(_ANY),
        "repeat:<name>": keys.repeatable(_ANY.encode()),
        "stream:<name>": keys.stream(_ANY.encode()),
        "stream:<name>:archived": keys.stream_archived(_ANY.encode()),
    }
    base = keys.base.decode()
    return {key.decode(): key for key in once.values()} | {base + name: key for name, key in others.items()}


_ONCE: Final = tuple(name for name in QueueKeys.__slots__ if name not in ("_job", "cancels", "events", "queue"))
"""The attributes that are keys, and the base, which calls name as one; `events` and `cancels` are channels."""


_KEY, _CHANNEL = "<key>", "<channel>"

_EXAMPLES: Final = """
    eval x 0 | evalsha x 0 | script load x | get <key> | set <key> x | select 0 | client setname x | ping | time
    client unblock 0 | scan 0 | subscribe <channel> | publish <channel> x
    blpop <key> 0 | llen <key> | lpop <key> | lpush <key> x | lrange <key> 0 0 | lrem <key> 0 x | ltrim <key> 0 0
    rpush <key> x
    hdel <key> x | hexists <key> x | hget <key> x | hgetall <key> | hincrby <key> x 1 | hlen <key> | hmget <key> x
    hpttl <key> fields 1 x | hscan <key> 0 | hset <key> x x | hsetnx <key> x x
    sadd <key> x | scard <key> | sismember <key> x | smismember <key> x | srem <key> x | sscan <key> 0
    zadd <key> 0 x | zcard <key> | zcount <key> 0 0 | zmscore <key> x | zrange <key> 0 0 | zrem <key> x | zscore <key> x
    decr <key> | del <key> | exists <key> | pexpire <key> 1 | unlink <key>
"""
"""A use of each command that docs/wire.md lists, and a test compares them. Nothing of it is run."""

_CONTAINERS: Final = frozenset({"script", "client"})


def _named(words: Sequence[str]) -> str:
    """Return a command's name in the access lists."""
    return "|".join(words[:2]) if words[0] in _CONTAINERS else words[0]


_USES: Final = {
    _named(use.split()): tuple(use.split()) for use in _EXAMPLES.replace("\n", "|").split("|") if use.strip()
}

REQUIRED_COMMANDS: Final = tuple(sorted(_USES))
"""The rights that echomq needs, by their names in the access lists."""

KEYED_COMMANDS: Final = frozenset(name for name, use in _USES.items() if _KEY in use)
"""Those that have a key."""

_WRITES: Final = tuple(_USES[name] for name in ("set", "hset", "zadd", "lpush", "sadd", "del", "unlink"))
_READS: Final = tuple(_USES[name] for name in ("get", "hget", "hgetall", "zrange", "zscore", "lrange"))
"""Those that tell whether a key is open. They need the right to change a key, or to see what it holds."""

_OPEN: Final = 2

_DEPLOYMENT: Final = "{emq}:*"

SAMPLE_QUEUE: Final = "doctor"
"""The queue whose keys are asked about unless one is named. Nothing is read or written there."""

_OWN: Final = {
    f"emq.{each.name}": (f"emq.{each.name}", *(_KEY for _ in each.keys), *("1" for _ in (*each.args, *each.more_args)))
    for each in TRANSITIONS
    if each.name in NATIVE_COMMANDS
}

_ACL_CHECK: Final = """
local there, check = pcall(function() return redis.acl_check_cmd end)
if not there or not check then return {} end
local told, at = {}, 1
while at < #ARGV do
    local count = tonumber(ARGV[at])
    local known, granted = pcall(check, unpack(ARGV, at + 1, at + count))
    told[#told + 1] = not known and 'absent' or granted and 'granted' or 'denied'
    at = at + 1 + count
end
return told
"""
"""KEYS none. ARGV the number of words of a command, and these words, repeated. Reply: a `Permission` for each.

{} where the server cannot be asked.
"""


def probe_permissions(ask: Prober, queue: str | None) -> AclPermissions:
    """Return what the user may do, on the keys and the channel of a queue; None: of one that stands for all.

    First which keys, of each kind that a queue has; then which commands, on one of those that are open.
    """
    keys = QueueKeys(SAMPLE_QUEUE if queue is None else queue)
    unknown = AclPermissions(queue=keys.queue, is_explicit_queue=queue is not None)
    places = {**sample_keys(keys), _DEPLOYMENT: NODE_OWNERS_KEY}
    told = _ask(ask, [_on(use, key, keys) for key in places.values() for use in (*_WRITES, *_READS)])
    if ask.refused.get("EVAL"):
        return replace(unknown, commands={"eval": Permission.DENIED})
    if told is None:
        return unknown
    step = len(_WRITES) + len(_READS)
    openness = {name: _openness(told[at * step : (at + 1) * step]) for at, name in enumerate(places)}
    widest = max(places, key=lambda name: openness[name])
    closed = tuple(name for name in places if openness[name] < _OPEN and name != _DEPLOYMENT)
    return replace(
        unknown,
        commands=_commands(ask, keys, places[widest] if openness[widest] else None),
        keys=Permission.GRANTED
        if not closed
        else Permission.DENIED
        if len(closed) == len(places) - 1
        else Permission.PARTIAL,
        denied_keys=closed,
        deployment=Permission.GRANTED if openness[_DEPLOYMENT] == _OPEN else Permission.DENIED,
    )


def _commands(ask: Prober, keys: QueueKeys, key: bytes | None) -> dict[str, Permission]:
    """Return what the user may run on a key. None: no key is open, so what has one cannot be told."""
    uses = {**_USES, **_OWN, "acl|whoami": ("acl", "whoami")}
    told = _ask(ask, [_on(use, keys.wake if key is None else key, keys) for use in uses.values()]) or []
    commands = dict(zip(uses, told, strict=False))
    if key is None:
        closed = [name for name in commands if name in KEYED_COMMANDS or name in _OWN]
        commands |= {name: Permission.UNKNOWN for name in closed if commands[name] is Permission.DENIED}
    return commands


def _on(use: Sequence[str], key: bytes, keys: QueueKeys) -> list[str]:
    stands_for = {_KEY: key.decode(), _CHANNEL: keys.events.decode()}
    return [stands_for.get(word, word) for word in use]


def _openness(told: Sequence[Permission]) -> int:
    """Return how far a key is open, `_OPEN` or less, as the answers about `_WRITES` and `_READS` have it.

    One command of each is enough, since a user may lack the others whatever the key is.
    """
    return (Permission.GRANTED in told[: len(_WRITES)]) + (Permission.GRANTED in told[len(_WRITES) :])


def _ask(ask: Prober, uses: Sequence[Sequence[str]]) -> list[Permission] | None:
    """Return a right for each use of a command; None where the server cannot be asked."""
    words = [word for use in uses for word in (str(len(use)), *use)]
    reply = ask.ask("EVAL", "EVAL", _ACL_CHECK, 0, *words)
    if not isinstance(reply, list) or len(reply) != len(uses):
        return None
    return [Permission(text_of(each)) for each in reply]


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
