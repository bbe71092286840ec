"""The Valkey commands of the in-memory test server, with the replies and errors of a real server.

`execute` is called for each `redis.call` in echomq's Lua scripts, and for each raw command of the client. It dispatches
to the function that is named after the command, such as `_hget` for HGET. That function works on a `Store`.

Only the options in use are implemented. Any other command or option raises `NotImplementedError`, so that it cannot
be mistaken for an error reply that a script handles.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import lru_cache
from itertools import chain, islice
from operator import itemgetter
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.testing.server.store import SortedSet, Store, Stream

COMMANDS: Final[dict[bytes, tuple[Callable[..., Reply], int]]] = {}
"""The handler and the arity of each command. As in `COMMAND INFO`, it counts the name, and -n means at least n."""

_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_FLOAT: Final = re.compile(rb"[+-]?((\d+\.?\d*|\.\d+)(e[+-]?\d+)?|inf(inity)?)", re.IGNORECASE)
_INT64: Final = range(-(2**63), 2**63)


class Status(bytes):
    """A simple string reply, which a script receives as a table with an `ok` field."""

    __slots__ = ()


def execute(store: Store, name: bytes, *args: bytes) -> Reply:
    """Run a command and return its reply, which may be an `ErrorReply`.

    Raises:
        NotImplementedError: The command or one of its options is not implemented.
    """
    command = COMMANDS.get(name) or COMMANDS.get(name.upper())
    if command is None:
        raise _unsupported(name)
    handler, arity = command
    try:
        if (count := len(args) + 1) != arity and not 0 < -arity <= count:
            return _arity_error(name)
        return handler(store, *args)
    except ErrorReply as error:
        return error.with_traceback(None)


def format_number(number: float) -> bytes:
    """Format a score or a Lua number: whole numbers without an exponent, others in their shortest exact form."""
    return b"%d" % number if abs(number) < 2**62 and number == int(number) else b"%r" % float(number)


def _command[Handler: Callable[..., Reply]](arity: int, *aliases: bytes) -> Callable[[Handler], Handler]:
    """Register a handler for the command that it is named after, and for any aliases."""

    def register(handler: Handler) -> Handler:
        for name in (handler.__name__.lstrip("_").upper().encode(), *aliases):
            COMMANDS[name] = handler, arity
        return handler

    return register


# --- arguments --------------------------------------------------------------------------------------------------------


def _unsupported(*words: bytes) -> NotImplementedError:
    return NotImplementedError(f"the in-memory server does not support {b' '.join(words).decode(errors='replace')}")


def _arity_error(name: bytes) -> ErrorReply:
    return ErrorReply(f"ERR wrong number of arguments for '{name.decode().lower()}' command")


# Scripts pass the same few numbers again and again, such as 0, -1 and the time of a clock that stands still.
@lru_cache(maxsize=256)
def _parse_int(text: bytes, error: str = "value is not an integer or out of range") -> int:
    if not _INTEGER.fullmatch(text) or int(text) not in _INT64:
        raise ErrorReply(f"ERR {error}")
    return int(text)


@lru_cache(maxsize=256)
def _parse_float(text: bytes, error: str = "value is not a valid float") -> float:
    if not _FLOAT.fullmatch(text):
        raise ErrorReply(f"ERR {error}")
    return float(text)


def _parse_options(name: bytes, args: Sequence[bytes], **widths: int) -> dict[str, list[bytes]]:
    """Map each option to its values. `widths` gives the number of values of every supported option."""
    options, words = {}, iter(args)
    for word in words:
        option = word.decode(errors="replace").lower()
        if option not in widths:
            raise _unsupported(name, word)
        options[option] = list(islice(words, widths[option]))
        if len(options[option]) < widths[option]:
            raise ErrorReply("ERR syntax error")
    return options


def _parse_ranks(start: bytes, stop: bytes, length: int) -> range:
    """Resolve an inclusive range of indexes, where negative ones count from the end."""
    first, last = _parse_int(start), _parse_int(stop)
    first, last = first + length if first < 0 else first, last + length if last < 0 else last
    return range(max(first, 0), max(min(last + 1, length), 0))


def _select[T](items: list[T], ranks: range) -> list[T]:
    return items[ranks.start : ranks.stop]


def _add(number: int, increment: int) -> int:
    if number + increment not in _INT64:
        raise ErrorReply("ERR increment or decrement would overflow")
    return number + increment


# --- server and keys --------------------------------------------------------------------------------------------------


@_command(1)
def _ping(_store: Store) -> Reply:
    return Status(b"PONG")


@_command(1)
def _time(store: Store) -> Reply:
    return [b"%d" % part for part in divmod(store.now_ms * 1000, 1_000_000)]


@_command(3)
def _publish(store: Store, channel: bytes, message: bytes) -> Reply:
    return store.publish(channel, message)


@_command(-2)
def _exists(store: Store, *keys: bytes) -> Reply:
    return store.count(keys)


@_command(-2, b"UNLINK")
def _del(store: Store, *keys: bytes) -> Reply:
    return sum(map(store.delete, keys))


@_command(-3)
def _copy(store: Store, source: bytes, target: bytes, *args: bytes) -> Reply:
    may_replace = "replace" in _parse_options(b"COPY", args, replace=0)
    if source == target:
        raise ErrorReply("ERR source and destination objects are the same")
    if (entry := store.find(source)) is None or (store.find(target) and not may_replace):
        return 0
    store.put(target, deepcopy(entry.value), entry.expires_at_ms).fields_expire_at_ms = dict(entry.fields_expire_at_ms)
    return 1


@_command(2)
def _type(store: Store, key: bytes) -> Reply:
    entry = store.find(key)
    return Status(entry.type_name if entry else b"none")


@_command(3)
def _pexpireat(store: Store, key: bytes, at_ms: bytes) -> Reply:
    return _pexpire(store, key, b"%d" % (_parse_int(at_ms) - store.now_ms))


@_command(-3)
def _pexpire(store: Store, key: bytes, ttl_ms: bytes, *args: bytes) -> Reply:
    only_shortens = "lt" in _parse_options(b"PEXPIRE", args, lt=0)
    expires_at_ms = store.now_ms + _parse_int(ttl_ms)
    if expires_at_ms not in _INT64:
        raise ErrorReply("ERR invalid expire time in 'pexpire' command")
    if entry := store.find(key):
        if only_shortens and entry.expires_at_ms is not None and entry.expires_at_ms <= expires_at_ms:
            return 0
        entry.expires_at_ms = expires_at_ms
    return int(entry is not None)


@_command(-2)
def _scan(store: Store, cursor: bytes, *args: bytes) -> Reply:
    """Visit keys in creation order, so that deleting some does not make the cursor skip others."""
    if not cursor.isdigit() or int(cursor) >= 2**64:
        raise ErrorReply("ERR invalid cursor")
    options = _parse_options(b"SCAN", args, match=1, count=1, type=1)
    count, pattern = _parse_int(options.get("count", [b"10"])[0]), _compile_glob(*options.get("match", [b"*"]))
    if count < 1:
        raise ErrorReply("ERR syntax error")
    remaining = [(key, entry) for key, entry in store.entries() if entry.serial > int(cursor)]
    keys = [
        key
        for key, entry in remaining[:count]
        if pattern.fullmatch(key) and entry.type_name in options.get("type", [entry.type_name])
    ]
    return [b"%d" % (remaining[count - 1][1].serial if len(remaining) > count else 0), keys]


def _compile_glob(pattern: bytes) -> re.Pattern[bytes]:
    symbols = re.findall(rb"\\?.", pattern, re.DOTALL)
    if b"[" in symbols or b"?" in symbols:
        raise _unsupported(b"MATCH", pattern)
    return re.compile(b"".join(b".*" if symbol == b"*" else re.escape(symbol[-1:]) for symbol in symbols), re.DOTALL)


# --- strings ----------------------------------------------------------------------------------------------------------


@_command(2)
def _get(store: Store, key: bytes) -> Reply:
    return bytes(store.get(key, bytearray)) if store.find(key) else None


@_command(-3)
def _set(store: Store, key: bytes, value: bytes, *args: bytes) -> Reply:
    options, previous = _parse_options(b"SET", args, px=1, pxat=1, keepttl=0), store.find(key)
    expires_at_ms = previous.expires_at_ms if options.pop("keepttl", None) is not None and previous else None
    for option, (text,) in options.items():
        expires_at_ms = _parse_int(text) + (store.now_ms if option == "px" else 0)
        if int(text) <= 0 or expires_at_ms not in _INT64:
            raise ErrorReply("ERR invalid expire time in 'set' command")
    store.put(key, bytearray(value), expires_at_ms)
    return Status(b"OK")


@_command(3)
def _append(store: Store, key: bytes, suffix: bytes) -> Reply:
    value = store.get(key, bytearray, create=True)
    value += suffix
    return len(value)


@_command(2)
def _decr(store: Store, key: bytes) -> Reply:
    number = _add(_parse_int(bytes(store.get(key, bytearray))) if store.find(key) else 0, -1)
    store.get(key, bytearray, create=True)[:] = b"%d" % number
    return number


# --- hashes -----------------------------------------------------------------------------------------------------------


@_command(3)
def _hget(store: Store, key: bytes, name: bytes) -> Reply:
    return store.get(key, dict).get(name)


@_command(-3)
def _hmget(store: Store, key: bytes, *names: bytes) -> Reply:
    return list(map(store.get(key, dict).get, names))


@_command(2)
def _hgetall(store: Store, key: bytes) -> Reply:
    return list(chain.from_iterable(store.get(key, dict).items()))


@_command(-3)
def _hscan(store: Store, key: bytes, _cursor: bytes, *args: bytes) -> Reply:
    """Return everything at once, as a real server does for a small hash."""
    _parse_options(b"HSCAN", args, count=1)
    return [b"0", _hgetall(store, key)]


@_command(3)
def _hexists(store: Store, key: bytes, name: bytes) -> Reply:
    return int(name in store.get(key, dict))


@_command(2)
def _hlen(store: Store, key: bytes) -> Reply:
    return len(store.get(key, dict))


@_command(3)
def _hstrlen(store: Store, key: bytes, name: bytes) -> Reply:
    return len(store.get(key, dict).get(name, b""))


@_command(-4)
def _hset(store: Store, key: bytes, *pairs: bytes) -> Reply:
    if len(pairs) % 2:
        raise _arity_error(b"HSET")
    fields = store.get(key, dict, create=True)
    before = len(fields)
    fields.update(zip(pairs[::2], pairs[1::2], strict=True))
    _persist_fields(store, key, pairs[::2])
    return len(fields) - before


@_command(4)
def _hsetnx(store: Store, key: bytes, name: bytes, value: bytes) -> Reply:
    return 0 if name in store.get(key, dict) else _hset(store, key, name, value)


@_command(4)
def _hincrby(store: Store, key: bytes, name: bytes, increment: bytes) -> Reply:
    step = _parse_int(increment)
    number = _add(_parse_int(store.get(key, dict).get(name, b"0"), "hash value is not an integer"), step)
    store.get(key, dict, create=True)[name] = b"%d" % number
    return number


@_command(-3)
def _hdel(store: Store, key: bytes, *names: bytes) -> Reply:
    fields = store.get(key, dict)
    _persist_fields(store, key, names)
    return sum(fields.pop(name, None) is not None for name in names)


@_command(-5)
def _hpttl(store: Store, key: bytes, _keyword: bytes, _count: bytes, *names: bytes) -> Reply:
    fields, entry = store.get(key, dict), store.find(key)
    deadlines = entry.fields_expire_at_ms if entry else {}
    return [deadlines[name] - store.now_ms if name in deadlines else -1 if name in fields else -2 for name in names]


def _persist_fields(store: Store, key: bytes, names: Sequence[bytes]) -> None:
    if (entry := store.find(key)) and entry.fields_expire_at_ms:
        for name in names:
            entry.fields_expire_at_ms.pop(name, None)


# --- lists ------------------------------------------------------------------------------------------------------------


@_command(2)
def _llen(store: Store, key: bytes) -> Reply:
    return len(store.get(key, list))


@_command(4)
def _lrange(store: Store, key: bytes, start: bytes, stop: bytes) -> Reply:
    items = store.get(key, list)
    return _select(items, _parse_ranks(start, stop, len(items)))


@_command(-3)
def _lpush(store: Store, key: bytes, *added: bytes) -> Reply:
    items = store.get(key, list, create=True)
    items[:0] = reversed(added)
    return len(items)


@_command(-3)
def _rpush(store: Store, key: bytes, *added: bytes) -> Reply:
    items = store.get(key, list, create=True)
    items += added
    return len(items)


@_command(-2)
def _lpop(store: Store, key: bytes, count: bytes | None = None) -> Reply:
    invalid = "value is out of range, must be positive"
    number = 1 if count is None else _parse_int(count, invalid)
    if number < 0:
        raise ErrorReply(f"ERR {invalid}")
    if not (items := store.get(key, list)):
        return None
    popped = items[:number]
    del items[:number]
    return popped[0] if count is None else popped


@_command(3)
def _lpos(store: Store, key: bytes, wanted: bytes) -> Reply:
    items = store.get(key, list)
    return items.index(wanted) if wanted in items else None


@_command(4)
def _lset(store: Store, key: bytes, index: bytes, item: bytes) -> Reply:
    if not (items := store.get(key, list)):
        raise ErrorReply("ERR no such key")
    if not -len(items) <= (position := _parse_int(index)) < len(items):
        raise ErrorReply("ERR index out of range")
    items[position] = item
    return Status(b"OK")


@_command(4)
def _lrem(store: Store, key: bytes, count: bytes, unwanted: bytes) -> Reply:
    number, items = _parse_int(count), store.get(key, list)
    matches = [index for index, item in enumerate(items) if item == unwanted]
    removed = matches[:number] if number > 0 else matches[number:]
    for index in reversed(removed):
        del items[index]
    return len(removed)


@_command(4)
def _ltrim(store: Store, key: bytes, start: bytes, stop: bytes) -> Reply:
    items = store.get(key, list)
    items[:] = _select(items, _parse_ranks(start, stop, len(items)))
    return Status(b"OK")


# --- sets -------------------------------------------------------------------------------------------------------------


@_command(2)
def _scard(store: Store, key: bytes) -> Reply:
    return len(store.get(key, set))


@_command(3)
def _sismember(store: Store, key: bytes, member: bytes) -> Reply:
    return int(member in store.get(key, set))


@_command(-3)
def _smismember(store: Store, key: bytes, *members: bytes) -> Reply:
    return [_sismember(store, key, member) for member in members]


@_command(-3)
def _sscan(store: Store, key: bytes, _cursor: bytes, *args: bytes) -> Reply:
    """Return everything at once, as a real server does for a small set."""
    _parse_options(b"SSCAN", args, count=1)
    return [b"0", sorted(store.get(key, set))]


@_command(-3)
def _sadd(store: Store, key: bytes, *added: bytes) -> Reply:
    members = store.get(key, set, create=True)
    new = set(added) - members
    members |= new
    return len(new)


@_command(-3)
def _srem(store: Store, key: bytes, *unwanted: bytes) -> Reply:
    members = store.get(key, set)
    removed = members.intersection(unwanted)
    members -= removed
    return len(removed)


# --- sorted sets ------------------------------------------------------------------------------------------------------


@_command(2)
def _zcard(store: Store, key: bytes) -> Reply:
    return len(store.get(key, SortedSet))


@_command(3)
def _zscore(store: Store, key: bytes, member: bytes) -> Reply:
    score = store.get(key, SortedSet).scores.get(member)
    return None if score is None else format_number(score)


@_command(-3)
def _zmscore(store: Store, key: bytes, *members: bytes) -> Reply:
    return [_zscore(store, key, member) for member in members]


@_command(-4)
def _zadd(store: Store, key: bytes, *args: bytes) -> Reply:
    if args[0].upper() in (b"NX", b"GT", b"LT", b"CH", b"INCR"):
        raise _unsupported(b"ZADD", args[0])
    only_update = args[0].upper() == b"XX"
    pairs = args[only_update:]
    if len(pairs) % 2:
        raise ErrorReply("ERR syntax error")
    scored = list(zip(pairs[1::2], map(_parse_float, pairs[::2]), strict=True))
    zset = store.get(key, SortedSet, create=True)
    return sum(zset.add(member, score) for member, score in scored if not only_update or member in zset.scores)


@_command(-3)
def _zrem(store: Store, key: bytes, *members: bytes) -> Reply:
    return sum(map(store.get(key, SortedSet).remove, members))


@_command(4)
def _zcount(store: Store, key: bytes, low: bytes, high: bytes) -> Reply:
    return len(_ranks_by_score(store.get(key, SortedSet), low, high))


@_command(-4)
def _zrange(store: Store, key: bytes, start: bytes, stop: bytes, *args: bytes) -> Reply:
    options = _parse_options(b"ZRANGE", args, byscore=0, bylex=0, rev=0, limit=2, withscores=0)
    zset = store.get(key, SortedSet)
    if "byscore" in options or "bylex" in options:
        find_ranks = _ranks_by_score if "byscore" in options else _ranks_by_member
        ranks = find_ranks(zset, stop, start)[::-1] if "rev" in options else find_ranks(zset, start, stop)
        offset, count = map(_parse_int, options.get("limit", [b"0", b"-1"]))
        ranks = range(0) if offset < 0 else ranks[offset : None if count < 0 else offset + count]
    elif "rev" in options or "limit" in options:
        raise _unsupported(b"ZRANGE", *args)
    else:
        ranks = _parse_ranks(start, stop, len(zset))
    found = [zset.order[rank] for rank in ranks]
    if "withscores" in options:
        return [text for score, member in found for text in (member, format_number(score))]
    return [member for _, member in found]


def _ranks_by_score(zset: SortedSet, low: bytes, high: bytes) -> range:
    def rank(bound: bytes, *, is_upper: bool) -> int:
        score = _parse_float(bound.removeprefix(b"("), "min or max is not a float")
        bisect = bisect_left if bound.startswith(b"(") == is_upper else bisect_right
        return bisect(zset.order, score, key=itemgetter(0))

    return range(rank(low, is_upper=False), rank(high, is_upper=True))


def _ranks_by_member(zset: SortedSet, low: bytes, high: bytes) -> range:
    def rank(bound: bytes, *, is_upper: bool) -> int:
        if bound in (b"-", b"+"):
            return 0 if bound == b"-" else len(zset)
        if not bound.startswith((b"(", b"[")):
            raise ErrorReply("ERR min or max not valid string range item")
        bisect = bisect_left if bound.startswith(b"(") == is_upper else bisect_right
        return bisect(zset.order, bound[1:], key=itemgetter(1))

    return range(rank(low, is_upper=False), rank(high, is_upper=True))


# --- streams ----------------------------------------------------------------------------------------------------------


@_command(2)
def _xlen(store: Store, key: bytes) -> Reply:
    return len(store.get(key, Stream).entries)


@_command(-5)
def _xadd(store: Store, key: bytes, entry_id: bytes, *pairs: bytes) -> Reply:
    parsed = _parse_entry_id(entry_id)
    if len(pairs) % 2:
        raise _arity_error(b"XADD")
    if parsed == (0, 0):
        raise ErrorReply("ERR The ID specified in XADD must be greater than 0-0")
    if parsed <= (stream := store.get(key, Stream, create=True)).last_id:
        raise ErrorReply("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    stream.entries.append((parsed, list(pairs)))
    stream.last_id = parsed
    return b"%d-%d" % parsed


@_command(-4)
def _xrange(store: Store, key: bytes, low: bytes, high: bytes, *args: bytes) -> Reply:
    return _read_entries(store.get(key, Stream), low, high, args, step=1)


@_command(-4)
def _xrevrange(store: Store, key: bytes, high: bytes, low: bytes, *args: bytes) -> Reply:
    return _read_entries(store.get(key, Stream), low, high, args, step=-1)


@_command(-4)
def _xtrim(store: Store, key: bytes, *args: bytes) -> Reply:
    (lowest,) = _parse_options(b"XTRIM", args, minid=1)["minid"]
    entries = store.get(key, Stream).entries
    count = bisect_left(entries, _parse_entry_id(lowest), key=itemgetter(0))
    del entries[:count]
    return count


def _parse_entry_id(text: bytes) -> tuple[int, int]:
    if (match := re.fullmatch(rb"(\d+)-(\d+)", text)) is None:
        raise _unsupported(b"the stream id", text)
    return int(match[1]), int(match[2])


def _read_entries(stream: Stream, low: bytes, high: bytes, args: Sequence[bytes], *, step: int) -> Reply:
    def rank(bound: bytes, *, is_upper: bool) -> int:
        if bound in (b"-", b"+"):
            return 0 if bound == b"-" else len(stream.entries)
        bisect = bisect_left if bound.startswith(b"(") == is_upper else bisect_right
        return bisect(stream.entries, _parse_entry_id(bound.removeprefix(b"(")), key=itemgetter(0))

    ranks = range(rank(low, is_upper=False), rank(high, is_upper=True))[::step]
    for count in _parse_options(b"XRANGE", args, count=1).get("count", ()):
        ranks = ranks[: _parse_int(count)]
    return [[b"%d-%d" % stream.entries[rank][0], stream.entries[rank][1]] for rank in ranks]
