"""Runs transitions as Lua scripts on a real server.

The server clock cannot be changed, so `advance` moves every stored deadline and timestamp back instead, which scripts
cannot tell apart from time passing. Consecutive calls never run in the same server millisecond, so the timestamps they
write are strictly ordered.
"""

import re
from collections.abc import Sequence
from typing import cast

from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.keys import DATA_VERSION_KEY, VERSION_KEY
from echomq.protocol.scripts import load_script
from tests.support.body import hours, in_hours
from tests.support.connection import CommandPart, RawConnection
from tests.support.state import (
    DELAYS,
    HOUR,
    NEVER,
    Entry,
    State,
    Value,
    is_time_scored,
    is_watch,
    map_field_times,
    map_watch_deadline,
)

__all__ = ["LuaBody"]


_SENTINEL = b"tests:sentinel"
_DATABASE = 9
"""A separate database, because entire states are compared and other tests lease node ids in database 0."""

_ZADD_BATCH = 64


class LuaBody:
    """The `Body` for the Lua scripts."""

    name = "lua"

    def __init__(self, unix_path: str) -> None:
        self.connection = RawConnection(unix_path)
        self.connection.execute("SELECT", _DATABASE)
        self._subscriber: RawConnection | None = None
        self._path = unix_path
        self._offset_ms = 0
        self._last_ms = self.connection.now_ms()
        self.start_ms = self._last_ms

    def close(self) -> None:
        self.connection.close()
        if self._subscriber is not None:
            self._subscriber.close()

    def reply(self, call: Call[object]) -> Reply:
        self._next_millisecond()
        body = load_script(call.transition)
        rest: list[CommandPart] = [len(call.keys), *call.keys, *call.args]
        reply = self.connection.execute(b"EVALSHA", body.sha1, *rest)
        if isinstance(reply, ErrorReply) and reply.code == "NOSCRIPT":
            reply = self.connection.execute(b"EVAL", body.text, *rest)
        self._last_ms = self.connection.now_ms()  # The script may have run well after the previous reading.
        return reply

    def run_exact[Verdict](self, call: Call[Verdict]) -> Verdict:
        return call.decode(self.reply(call))

    def run[Verdict](self, call: Call[Verdict]) -> Verdict:
        return in_hours(self.run_exact(call), self.start_ms - self._offset_ms)

    def dump(self) -> State:
        found: State = {}
        for row in cast("list[list[Reply]]", self._script(_DUMP)):
            key, kind, value, ttl, field_ttls = row
            assert isinstance(key, bytes)
            assert isinstance(kind, bytes)
            if key not in (VERSION_KEY, DATA_VERSION_KEY):
                fields = tuple(sorted((f, round(t / HOUR)) for f, t in cast("list[tuple[bytes, int]]", field_ttls)))
                ttl_ms = cast("int", ttl)
                found[key] = Entry(
                    kind.decode(), self._value(key, kind, value), round(ttl_ms / HOUR) if ttl_ms >= 0 else None, fields
                )
        return found

    def _value(self, key: bytes, kind: bytes, value: Reply) -> Value:
        if kind == b"string":
            text = cast("bytes", value)
            return map_watch_deadline(text, self._hours) if is_watch(key) else text
        parts = cast("list[bytes]", value)
        match kind:
            case b"list" if b"}:results:" in key:
                return tuple(re.sub(rb"^\d+", lambda at: b"%d" % self._hours(int(at[0])), part) for part in parts)
            case b"list" | b"stream":
                return tuple(parts)
            case b"set":
                return frozenset(parts)
            case b"hash":
                return {
                    name: map_field_times(name, text, self._hours)
                    for name, text in zip(parts[::2], parts[1::2], strict=True)
                    if name != DELAYS
                }
            case b"zset":
                timed = is_time_scored(key)
                return {
                    member: self._hours(float(score)) if timed else int(float(score))
                    for member, score in zip(parts[::2], parts[1::2], strict=True)
                }
        raise AssertionError(f"unexpected type {kind!r} of key {key!r}")

    def _hours(self, server_ms: float) -> int:
        return hours(server_ms + self._offset_ms, self.start_ms)

    def load(self, state: State) -> None:
        commands: list[list[CommandPart]] = []
        for key, entry in state.items():
            commands.append([b"DEL", key])
            commands += self._write_commands(key, entry)
            if entry.ttl is not None:
                commands.append([b"PEXPIRE", key, entry.ttl * HOUR])
            commands += [[b"HPEXPIRE", key, ttl * HOUR, b"FIELDS", 1, field] for field, ttl in entry.field_ttls]
        for reply in self.connection.pipeline(commands):
            if isinstance(reply, ErrorReply):
                raise reply

    def _write_commands(self, key: bytes, entry: Entry) -> list[list[CommandPart]]:
        value = entry.value
        if isinstance(value, bytes):
            return [[b"SET", key, map_watch_deadline(value, self.at_ms) if is_watch(key) else value]]
        if isinstance(value, tuple) and entry.kind == "stream":
            return [
                [b"XADD", key, b"1-" + end, b"c", chunk] for end, chunk in zip(value[::2], value[1::2], strict=True)
            ]
        if isinstance(value, tuple | frozenset):
            command = b"RPUSH" if entry.kind == "list" else b"SADD"
            return [[command, key, *value]]
        if entry.kind == "hash":
            flat: list[CommandPart] = []
            for name, text in cast("dict[bytes, bytes]", value).items():
                flat += [name, map_field_times(name, text, self.at_ms)]
            return [[b"HSET", key, *flat]]
        timed = is_time_scored(key)
        scores = cast("dict[bytes, int]", value).items()
        pairs: list[tuple[CommandPart, CommandPart]] = [
            (b"inf" if s == NEVER else self.at_ms(s), m) if timed else (s, m) for m, s in scores
        ]
        return [
            [b"ZADD", key, *(part for pair in pairs[i : i + _ZADD_BATCH] for part in pair)]
            for i in range(0, len(pairs), _ZADD_BATCH)
        ]

    def delete(self, keys: Sequence[bytes]) -> None:
        if keys:
            self.connection.execute(b"DEL", *keys)

    def reset(self) -> None:
        self.flush()
        self._offset_ms = 0
        self.start_ms = self._last_ms = self.connection.now_ms()

    def flush(self) -> None:
        self._script(_DROP)

    def advance(self, span_hours: int) -> None:
        self._script(_ADVANCE, span_hours * HOUR)
        self._offset_ms += span_hours * HOUR

    def at_ms(self, hour: int) -> int:
        return self.start_ms + hour * HOUR - self._offset_ms

    def subscribe(self) -> None:
        if self._subscriber is None:
            self._subscriber = RawConnection(self._path)
            self._subscriber.send([[b"PSUBSCRIBE", b"emq:*"], [b"SUBSCRIBE", _SENTINEL]])
            self._subscriber.receive()
            self._subscriber.receive()

    def published(self) -> list[tuple[bytes, bytes]]:
        # Messages arrive in order, so the sentinel marks the end of the earlier ones.
        assert self._subscriber is not None, "call subscribe() first"
        self.connection.execute(b"PUBLISH", _SENTINEL, b"end")
        messages: list[tuple[bytes, bytes]] = []
        while (message := cast("list[bytes]", self._subscriber.receive()))[1] != _SENTINEL:
            messages.append((message[-2], message[-1]))
        return messages

    def _next_millisecond(self) -> None:
        while (reading := self.connection.now_ms()) == self._last_ms:
            pass  # at most a millisecond of round trips
        self._last_ms = reading

    def _script(self, text: bytes, *args: CommandPart) -> Reply:
        reply = self.connection.execute(b"EVAL", text, 0, *args)
        if isinstance(reply, ErrorReply):
            raise reply
        return reply


def _dedent(text: bytes) -> bytes:
    return re.sub(rb"\n\s+", b"\n", text)


_LOCK_TTL = b"""
local function lock_ttl(key)
  local left = redis.pcall('HPTTL', key, 'FIELDS', 1, 'lock')
  return left.err and -1 or left[1]  -- a server without field TTLs does not know the command
end
"""

_DUMP = _dedent(
    _LOCK_TTL
    + b"""
local out = {}
for _, key in ipairs(redis.call('KEYS', '*')) do
  local kind, value, fields = redis.call('TYPE', key).ok, nil, {}
  if kind == 'string' then value = redis.call('GET', key)
  elseif kind == 'list' then value = redis.call('LRANGE', key, 0, -1)
  elseif kind == 'stream' then
    value = {}
    for i, entry in ipairs(redis.call('XRANGE', key, '-', '+')) do
      value[2 * i - 1], value[2 * i] = entry[1]:match('%d+$'), entry[2][2]
    end
  elseif kind == 'set' then value = redis.call('SMEMBERS', key)
  elseif kind == 'zset' then value = redis.call('ZRANGE', key, 0, -1, 'WITHSCORES')
  elseif kind == 'hash' then
    value = redis.call('HGETALL', key)
    local left = lock_ttl(key)
    if left >= 0 then fields = {{'lock', left}} end
  end
  out[#out + 1] = {key, kind, value or '', redis.call('PTTL', key), fields}
end
return out
"""
)

_DROP = _dedent(b"""
for _, key in ipairs(redis.call('KEYS', '*')) do
  if key ~= '{emq}:version' then redis.call('DEL', key) end
end
""")

_ADVANCE = _dedent(
    _LOCK_TTL
    + b"""
local span = tonumber(ARGV[1])
local function text(number) return string.format('%.0f', number) end
for _, key in ipairs(redis.call('KEYS', '*')) do
  local kind = redis.call('TYPE', key).ok
  if kind == 'zset' and (key:sub(-8) == '}:active' or key:sub(-10) == '}:schedule' or key:sub(-11) == '}:schedules'
    or key:sub(-8) == '}:repeat' or key:sub(-11) == '}:throttled' or key:sub(-9) == '}:gpauses'
    or key:sub(-8) == '}:unique' or key == '{emq}:nodes' or key:sub(-15) == '}:workflows:due'
    or key:sub(-10) == '}:expiries' or key:sub(-11) == '}:cancelled' or key:find('}:outputs')
    or key:sub(-19) == '}:schedules_unfired' or key:sub(-21) == '}:schedules_confirmed'
    or key:sub(-13) == '}:gate_pauses') then
    local flat = redis.call('ZRANGE', key, 0, -1, 'WITHSCORES')
    for i = 1, #flat, 2 do redis.call('ZADD', key, 'XX', text(tonumber(flat[i + 1]) - span), flat[i]) end
  elseif kind == 'zset' and key:sub(-7) == '}:gates' then -- The score 0 is not a time.
    local flat = redis.call('ZRANGE', key, '(0', '+inf', 'BYSCORE', 'WITHSCORES')
    for i = 1, #flat, 2 do redis.call('ZADD', key, 'XX', text(tonumber(flat[i + 1]) - span), flat[i]) end
  elseif kind == 'hash' then
    for _, field in ipairs({'died_at', 'ready_at', 'completed_at', 'phase_ms', 'last_tick', 'last_at',
        'declared_at', 'tick', 'paused_until', 'debounce_until', 'created_at', 'finished_at', 'retried_at'}) do
      local at = redis.call('HGET', key, field)
      if at and tonumber(at) then redis.call('HSET', key, field, text(tonumber(at) - span)) end
    end
    for _, field in ipairs(redis.call('HKEYS', key)) do
      if field:find('^step:') or field:find('^signal:') then
        local number, sort, at, due, rest = redis.call('HGET', key, field):match('^(%d+) (%l+) (%d+) (%d+)([ +].*)$')
        if number then
          due = (sort == 'sleep' or sort == 'wait') and text(due - span) or due
          redis.call('HSET', key, field, table.concat({number, sort, text(at - span), due}, ' ') .. rest)
        end
      end
    end
    local left = lock_ttl(key)
    if left >= 0 and left <= span then redis.call('HDEL', key, 'lock')
    elseif left > math.max(span, -1) then redis.call('HPEXPIRE', key, text(left - span), 'FIELDS', 1, 'lock') end
  end
  if kind == 'string' and (key:sub(-7) == '}:watch' or key:sub(-7) == ':period' or key:find(':bucket', 1, true)
    or key:find('}:pause:', 1, true)) then
    local name, untilms = redis.call('GET', key):match('^(.+) (%-?%d+)$')
    if name then redis.call('SET', key, name .. ' ' .. text(tonumber(untilms) - span), 'KEEPTTL') end
  end
  local left = redis.call('PTTL', key)
  if left >= 0 and left <= span then redis.call('DEL', key)
  elseif left > math.max(span, -1) then redis.call('PEXPIRE', key, text(left - span)) end
end
"""
)
