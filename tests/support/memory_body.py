"""Runs the Lua scripts in memory. Each call advances the clock by 1 ms to keep timestamps ordered."""

import hashlib
from collections import deque
from collections.abc import Sequence
from math import inf
from time import time  # Bound early, because seeds are also built while a test forbids the clock.
from typing import cast

from echomq.protocol.call import Arg, Call, ErrorReply, Reply, encode_args
from echomq.protocol.keys import VERSION_KEY
from echomq.protocol.scripts import Script, load_script
from echomq.testing.server import store
from echomq.testing.server.commands import execute
from echomq.testing.server.lua import get_interpreter
from echomq.testing.server.store import SortedSet, Store
from tests.support.body import hours, in_hours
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

__all__ = ["START_MS", "MemoryBody", "MemoryDatabase", "make_script"]


START_MS = 1_767_225_600_000
"""2026-01-01T00:00:00Z, in Unix ms."""


def make_script(source: str) -> Script:
    """Wrap Lua source that belongs to no transition."""
    return Script(text=source.encode(), sha1=hashlib.sha1(source.encode()).hexdigest().encode(), origins=())


class MemoryDatabase(Store):
    """A store that runs calls and commands, and records what they publish. Its clock moves only when told to.

    With `audit`, it asserts that a call that replies with an error changes nothing, at the cost of a snapshot per call.
    """

    def __init__(self, now_ms: int = START_MS, *, audit: bool = False) -> None:
        super().__init__(now_ms, self._record)
        self.published: deque[tuple[bytes, bytes]] = deque(maxlen=10_000)
        self._audit = audit

    def reply(self, call: Call[object]) -> Reply:
        before = self.snapshot() if self._audit else None
        reply = get_interpreter().run(self, load_script(call.transition, standalone=True), call.keys, call.args)
        if before is not None and isinstance(reply, ErrorReply):
            assert self.snapshot() == before, f"{call.description} failed ({reply.text}) but changed the database"
        return reply

    def run[Verdict](self, call: Call[Verdict]) -> Verdict:
        return call.decode(self.reply(call))

    def execute(self, *parts: Arg | str) -> Reply:
        """Run a command, and raise an error reply."""
        reply = execute(self, *encode_args(part.encode() if isinstance(part, str) else part for part in parts))
        if isinstance(reply, ErrorReply):
            raise reply
        return reply

    def eval(self, source: str, *args: str) -> Reply:
        return get_interpreter().run(self, make_script(source), (), [arg.encode() for arg in args])

    def advance(self, ms: int) -> None:
        self.now_ms += ms

    def snapshot(self) -> dict[bytes, object]:
        """Return a copy of every key, with exact timestamps."""
        return {
            key: (
                _contents(entry.value),
                entry.expires_at_ms,
                entry.fields_expire_at_ms.copy(),
            )
            for key, entry in self.entries()
        }

    def _record(self, channel: bytes, message: bytes) -> int:
        self.published.append((channel, message))
        return 0


class MemoryBody:
    """The `Body` for the in-memory server."""

    name = "memory"

    def __init__(self, *, audit: bool = True) -> None:
        self._audit = audit
        self.reset()

    def reply(self, call: Call[object]) -> Reply:
        self.database.advance(1)
        return self.database.reply(call)

    def run_exact[Verdict](self, call: Call[Verdict]) -> Verdict:
        return call.decode(self.reply(call))

    def run[Verdict](self, call: Call[Verdict]) -> Verdict:
        return in_hours(self.run_exact(call), self.start_ms)

    def dump(self) -> State:
        now_ms = self.database.now_ms
        return {
            key: Entry(
                entry.type_name.decode(),
                self._dump_value(key, entry.value),
                None if entry.expires_at_ms is None else hours(entry.expires_at_ms, now_ms),
                tuple(sorted((name, hours(at_ms, now_ms)) for name, at_ms in entry.fields_expire_at_ms.items())),
            )
            for key, entry in self.database.entries()
            if key != VERSION_KEY
        }

    def _dump_value(self, key: bytes, value: store.Value) -> Value:
        match value:
            case bytearray():
                return map_watch_deadline(bytes(value), self._hours) if is_watch(key) else bytes(value)
            case list():
                return tuple(value)
            case store.Stream():
                return tuple(item for (_, end), (_, chunk) in value.entries for item in (b"%d" % end, chunk))
            case set():
                return frozenset(value)
            case dict():
                return {n: map_field_times(n, text, self._hours) for n, text in value.items() if n != DELAYS}
            case SortedSet():
                timed = is_time_scored(key)
                return {member: self._hours(score) if timed else int(score) for score, member in value.order}

    def _hours(self, timestamp_ms: float) -> int:
        return hours(timestamp_ms, self.start_ms)

    def load(self, state: State) -> None:
        now_ms = self.database.now_ms
        for key, entry in state.items():
            expires_at_ms = None if entry.ttl is None else now_ms + entry.ttl * HOUR
            stored = self.database.put(key, self._load_value(key, entry), expires_at_ms)
            stored.fields_expire_at_ms = {name: now_ms + ttl * HOUR for name, ttl in entry.field_ttls}

    def _load_value(self, key: bytes, entry: Entry) -> store.Value:
        value = entry.value
        if isinstance(value, bytes):
            return bytearray(map_watch_deadline(value, self.at_ms) if is_watch(key) else value)
        if isinstance(value, tuple) and entry.kind == "stream":
            entries = [((1, int(end)), [b"c", chunk]) for end, chunk in zip(value[::2], value[1::2], strict=True)]
            return store.Stream(entries, entries[-1][0])
        if isinstance(value, tuple | frozenset):
            return list(value) if entry.kind == "list" else set(value)
        if entry.kind == "hash":
            pairs = cast("dict[bytes, bytes]", value).items()
            return {n: map_field_times(n, t, self.at_ms) for n, t in pairs}
        zset, timed = SortedSet(), is_time_scored(key)
        for member, score in cast("dict[bytes, int]", value).items():
            zset.add(member, score if not timed else inf if score == NEVER else self.at_ms(score))
        return zset

    def delete(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            self.database.delete(key)

    def reset(self) -> None:
        self.start_ms = int(time() * 1000)
        self.database = MemoryDatabase(self.start_ms, audit=self._audit)

    def flush(self) -> None:
        self.delete([key for key, _ in self.database.entries() if key != VERSION_KEY])

    def advance(self, span_hours: int) -> None:
        self.database.advance(span_hours * HOUR)

    def at_ms(self, hour: int) -> int:
        return self.start_ms + hour * HOUR

    def subscribe(self) -> None:
        self.published()

    def published(self) -> list[tuple[bytes, bytes]]:
        messages = list(self.database.published)
        self.database.published.clear()
        return messages


def _contents(value: store.Value) -> object:
    if isinstance(value, store.Stream):
        return value.entries.copy()
    return (value.order if isinstance(value, SortedSet) else value).copy()
