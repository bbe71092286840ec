"""Runs transitions on the in-memory model. Each call advances the clock by 1 ms to keep timestamps ordered."""

from collections.abc import Sequence
from math import inf
from time import time  # Bound early, because seeds are also built while a test forbids the clock.
from typing import TypeVar, cast

from echomq.protocol.call import Call, Reply
from echomq.protocol.keys import VERSION_KEY
from echomq.testing.model.engine import Model
from echomq.testing.model.store.base import KeyDump, KeyType
from echomq.testing.model.store.base import Value as DumpedValue
from echomq.testing.model.store.keyspace import Keyspace
from tests.support.body import hours, in_hours
from tests.support.state import (
    HOUR,
    NEVER,
    Entry,
    State,
    Value,
    is_time_scored,
    is_timestamp,
    is_watch,
    map_watch_deadline,
)

__all__ = ["ModelBody"]

Verdict = TypeVar("Verdict")


class ModelBody:
    """The `Body` for the in-memory model."""

    name = "model"

    def __init__(self, *, audit: bool = True) -> None:
        self._audit = audit
        self.reset()

    def reply(self, call: Call[object]) -> Reply:
        self.keyspace.advance(1)
        return self.model.reply(call)

    def run_exact(self, call: Call[Verdict]) -> Verdict:
        return call.decode(self.reply(call))

    def run(self, call: Call[Verdict]) -> Verdict:
        return in_hours(self.run_exact(call), self.start_ms)

    def dump(self) -> State:
        return {
            key: Entry(
                dumped.kind.value,
                self._value(key, dumped),
                None if dumped.ttl_ms is None else round(dumped.ttl_ms / HOUR),
                tuple((name, round(ttl / HOUR)) for name, ttl in dumped.field_ttls),
            )
            for key, dumped in self.keyspace.dump().items()
            if key != VERSION_KEY
        }

    def _value(self, key: bytes, dumped: KeyDump) -> Value:
        value = dumped.value
        match dumped.kind:
            case KeyType.STRING if is_watch(key):
                return map_watch_deadline(cast("bytes", value), self._hours)
            case KeyType.STRING | KeyType.LIST:
                return cast("bytes | tuple[bytes, ...]", value)
            case KeyType.SET:
                return frozenset(cast("tuple[bytes, ...]", value))
            case KeyType.HASH:
                pairs = cast("tuple[tuple[bytes, bytes], ...]", value)
                return {n: b"%d" % self._hours(int(text)) if is_timestamp(n, text) else text for n, text in pairs}
            case KeyType.ZSET:
                scores = cast("tuple[tuple[bytes, float], ...]", value)
                timed = is_time_scored(key)
                return {member: self._hours(score) if timed else int(score) for member, score in scores}

    def _hours(self, timestamp_ms: float) -> int:
        return hours(timestamp_ms, self.start_ms)

    def load(self, state: State) -> None:
        self.keyspace.load({**self.keyspace.dump(), **{key: self._dumped(key, entry) for key, entry in state.items()}})

    def _dumped(self, key: bytes, entry: Entry) -> KeyDump:
        return KeyDump(
            kind=KeyType(entry.kind),
            value=self._dumped_value(key, entry),
            ttl_ms=None if entry.ttl is None else entry.ttl * HOUR,
            field_ttls=tuple((name, ttl * HOUR) for name, ttl in entry.field_ttls),
        )

    def _dumped_value(self, key: bytes, entry: Entry) -> DumpedValue:
        value = entry.value
        if isinstance(value, bytes) and is_watch(key):
            return map_watch_deadline(value, self.at_ms)
        if isinstance(value, bytes | tuple):
            return value
        if isinstance(value, frozenset):
            return tuple(sorted(value))
        if entry.kind == "hash":
            pairs = cast("dict[bytes, bytes]", value).items()
            return tuple(sorted((n, b"%d" % self.at_ms(int(t)) if is_timestamp(n, t) else t) for n, t in pairs))
        timed = is_time_scored(key)
        scores = ((s, m) for m, s in cast("dict[bytes, int]", value).items())
        return tuple((member, self._score(s) if timed else float(s)) for s, member in sorted(scores))

    def _score(self, hour: int) -> float:
        return inf if hour == NEVER else float(self.at_ms(hour))

    def delete(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            self.keyspace.delete(key)

    def reset(self) -> None:
        self.start_ms = int(time() * 1000)
        self.keyspace = Keyspace(now_ms=self.start_ms)
        self.model = Model(self.keyspace, audit=self._audit)

    def flush(self) -> None:
        self.keyspace.load({key: dumped for key, dumped in self.keyspace.dump().items() if key == VERSION_KEY})

    def advance(self, span_hours: int) -> None:
        self.keyspace.advance(span_hours * HOUR)

    def at_ms(self, hour: int) -> int:
        return self.start_ms + hour * HOUR

    def subscribe(self) -> None:
        self.published()

    def published(self) -> list[tuple[bytes, bytes]]:
        messages = list(self.keyspace.published)
        self.keyspace.published.clear()
        return messages
