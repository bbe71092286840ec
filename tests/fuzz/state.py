"""Dump and compare the fuzzer's databases."""

import time
from math import inf
from typing import cast

from echomq.protocol.call import ErrorReply, Reply
from tests.fuzz.databases import BASE
from tests.support.connection import RawConnection

__all__ = ["FuzzError", "State", "comparable", "compare_replica", "difference", "dump", "tokens", "without_expiring"]

_DUMP = b"""
local out = {}
for db = 0, 1 do
  redis.call('SELECT', db)
  local found = {}
  for _, key in ipairs(redis.call('KEYS', '*')) do
    local kind, value, fields = redis.call('TYPE', key).ok, '', {}
    if kind == 'string' then value = redis.call('GET', key)
    elseif kind == 'list' then value = redis.call('LRANGE', key, 0, -1)
    elseif kind == 'set' then value = redis.call('SMEMBERS', key)
    elseif kind == 'zset' then value = redis.call('ZRANGE', key, 0, -1, 'WITHSCORES')
    elseif kind == 'hash' then
      value = redis.call('HGETALL', key)
      for at = 1, #value, 2 do
        local expiry = redis.pcall('HPEXPIRETIME', key, 'FIELDS', 1, value[at])
        if not expiry.err and expiry[1] >= 0 then fields[#fields + 1] = {value[at], expiry[1]} end
      end
    end
    found[#found + 1] = {key, kind, value, redis.call('PEXPIRETIME', key), fields}
  end
  out[#out + 1] = found
end
return out
"""
State = dict[bytes, tuple[object, ...]]


class FuzzError(Exception):
    """The fuzzer found a violated invariant."""


def _value(kind: bytes, value: Reply) -> object:
    if kind == b"string":
        return value
    parts = cast("list[bytes]", value if isinstance(value, list) else [])
    if kind == b"hash":
        return dict(zip(parts[::2], parts[1::2], strict=True))
    return sorted(parts) if kind == b"set" else parts


def tokens(state: State) -> dict[bytes, bytes]:
    """Return the current fencing token of every job, by id."""
    rows = BASE + b"job:"
    return {
        key[len(rows) :]: value[b"attempts"]
        for key, (_, value, *_) in state.items()
        if key.startswith(rows) and isinstance(value, dict) and b"attempts" in value
    }


def dump(connection: RawConnection) -> list[State]:
    """Dump databases 0 and 1: the type, value, expiry time and field expiry times of every key."""
    reply = connection.execute(b"EVAL", _DUMP, 0)
    if isinstance(reply, ErrorReply):
        raise reply
    dumps: list[State] = []
    for rows in cast("list[list[list[Reply]]]", reply):
        state: State = {}
        for key, kind, value, expires_at, fields in rows:
            assert isinstance(key, bytes)
            assert isinstance(kind, bytes)
            state[key] = (kind, _value(kind, value), expires_at, sorted(cast("list[list[Reply]]", fields), key=repr))
        dumps.append(state)
    return dumps


def difference(left: State, right: State) -> str:
    names = sorted(name for name in left.keys() | right.keys() if left.get(name) != right.get(name))
    return "".join(
        f"\n  {name!r:.200}\n    {left.get(name)!r:.900}\n    {right.get(name)!r:.900}" for name in names[:8]
    )


def comparable(state: State) -> State:
    """Remove the expected differences between the module and Lua.

    Only the module writes `claimed_at`, error messages may differ, and only Lua keeps the TTL of a metrics field.
    """
    result: State = {}
    for key, (kind, value, expires_at, fields) in state.items():
        filtered: object = value
        if isinstance(value, dict):
            filtered = {n: v for n, v in value.items() if n not in (b"claimed_at", b"last_error")}
        result[key] = (kind, filtered, expires_at, [] if b"}:metrics:" in key else fields)
    return result


def without_expiring(state: State, until_ms: float = inf) -> State:
    """Drop empty hashes and the keys that expire by `until_ms`, because they can vanish between two dumps.

    A hash whose fields have all expired is listed as empty until the server gets around to deleting it.
    """
    return {key: entry for key, entry in state.items() if entry[1] != {} and not 0 <= cast("int", entry[2]) <= until_ms}


def compare_replica(connection: RawConnection, replica: RawConnection) -> None:
    """Wait for the replica to catch up, and raise `FuzzError` if it differs."""
    connection.execute("SET", "fuzz:marker", "1")  # WAIT covers only writes up to this connection's last one
    connection.execute("DEL", "fuzz:marker")
    if connection.execute("WAIT", 1, 20000) != 1:
        raise FuzzError("the replica did not catch up")
    state, dumps = dump(connection), dump(replica)
    soon = int(time.time() * 1000) + 5000
    for number in (0, 1):
        left, right = without_expiring(state[number], soon), without_expiring(dumps[number], soon)
        if left != right:
            raise FuzzError(f"the replica differs in database {number}:{difference(left, right)}")
