"""Asks a server what its user may do.

A short script asks for many things at once (`redis.acl_check_cmd`): the server tells users so about themselves, without
any right but `+eval`. Trying what may be refused would leave traces in the server's log of refusals.

Each command is asked about as it would be sent, with all of its arguments. The server looks for the keys of a command
without seeing whether it has enough arguments for that, and some versions crash where it has not.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from echomq.carriers.module import NATIVE_COMMANDS
from echomq.doctor.key_kinds import sample_keys
from echomq.doctor.questions import Prober, text_of
from echomq.doctor.told import AclPermissions, Permission
from echomq.keys import NODE_OWNERS_KEY, QueueKeys
from echomq.transitions.catalogue import TRANSITIONS

__all__ = ["KEYED_COMMANDS", "REQUIRED_COMMANDS", "SAMPLE_QUEUE", "probe_permissions"]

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
