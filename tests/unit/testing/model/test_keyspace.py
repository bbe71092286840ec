"""The in-memory keyspace matches a server's ordering, expiry and type checks."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq.testing.model.store.base import KeyDump, KeyType, KeyTypeError, NotAnIntegerError
from echomq.testing.model.store.keyspace import Keyspace

MEMBERS = st.binary(min_size=1, max_size=3)


@given(st.lists(st.tuples(MEMBERS, st.integers(0, 3))), st.lists(MEMBERS))
def test_sorted_set_orders_by_score_then_member(added: list[tuple[bytes, int]], removed: list[bytes]) -> None:
    zset, expected = Keyspace().zset(b"z"), dict(added)
    for member, score in added:
        zset.add(member, score)
    for member in removed:
        assert zset.remove(member) == (expected.pop(member, None) is not None)
    in_order = sorted(expected.items(), key=lambda pair: (pair[1], pair[0]))
    assert list(zset.pairs()) == in_order
    assert list(zset.up_to(1, 2)) == [member for member, score in in_order if score <= 1][:2]


def test_sorted_set_pages_after_member() -> None:
    zset = Keyspace().zset(b"z")
    for member in (b"a", b"c", b"d"):
        zset.add(member, 0)
    assert zset.after(b"", 2) == (b"a", b"c")
    assert zset.after(b"b", 2) == (b"c", b"d")
    assert zset.after(b"d", 2) == ()


def test_empty_collections_do_not_exist() -> None:
    space = Keyspace()
    zset, row, items, members = space.zset(b"z"), space.hash(b"h"), space.list(b"l"), space.set(b"s")
    assert space.dump() == {}
    zset.add(b"m", 1)
    row.set(b"f", b"v")
    items.push(b"i")
    members.add(b"m")
    assert set(space.dump()) == {b"z", b"h", b"l", b"s"}
    zset.remove(b"m")
    row.remove(b"f")
    items.remove_all(b"i")
    members.remove(b"m")
    assert space.dump() == {}


@pytest.mark.parametrize("kind", ["zset", "hash", "list", "set", "string"])
def test_wrong_key_type_raises(kind: str) -> None:
    space = Keyspace()
    if kind == "string":
        space.list(b"k").push(b"x")
    else:
        space.string(b"k").set(b"x")
    with pytest.raises(KeyTypeError):
        getattr(space, kind)(b"k")


def test_key_expires() -> None:
    space = Keyspace()
    space.hash(b"h").set(b"f", b"v")
    space.expire_in(b"h", 10)
    space.advance(9)
    assert space.dump()[b"h"].ttl_ms == 1
    space.advance(1)
    assert not space.exists(b"h")
    assert space.dump() == {}


def test_field_expires_and_empty_hash_is_deleted() -> None:
    space = Keyspace()
    row = space.hash(b"h")
    row.set(b"lock", b"1")
    row.expire_field_in(b"lock", 10)
    row.set(b"state", b"active")
    assert row.field_expires(b"lock")
    assert space.dump()[b"h"].field_ttls == ((b"lock", 10),)
    space.advance(10)
    assert row.pairs() == ((b"state", b"active"),)
    row.set(b"lock", b"1")
    assert not row.field_expires(b"lock")
    row.expire_field_in(b"lock", 10)
    row.remove(b"state")
    space.advance(10)
    assert not space.exists(b"h")


def test_incrementing_non_integer_raises() -> None:
    space = Keyspace()
    space.hash(b"h").set(b"f", b"many")
    with pytest.raises(NotAnIntegerError):
        space.hash(b"h").increment(b"f", 1)
    assert space.hash(b"h").get(b"f") == b"many"


def test_dump_is_canonical_for_every_type() -> None:
    space = Keyspace()
    space.zset(b"z").add(b"b", 2.0)
    space.zset(b"z").add(b"a", 2)
    space.hash(b"h").set(b"y", b"2")
    space.hash(b"h").set(b"x", 1)
    space.list(b"l").push(b"1")
    space.list(b"l").push_head(b"0")
    space.set(b"s").add(b"m")
    space.string(b"t").set(b"v")
    space.expire_in(b"t", 500)
    assert space.dump() == {
        b"z": KeyDump(kind=KeyType.ZSET, value=((b"a", 2), (b"b", 2))),
        b"h": KeyDump(kind=KeyType.HASH, value=((b"x", b"1"), (b"y", b"2"))),
        b"l": KeyDump(kind=KeyType.LIST, value=(b"0", b"1")),
        b"s": KeyDump(kind=KeyType.SET, value=(b"m",)),
        b"t": KeyDump(kind=KeyType.STRING, value=b"v", ttl_ms=500),
    }


def test_load_restores_values_and_ttls() -> None:
    space, other = Keyspace(), Keyspace(now_ms=5)
    space.zset(b"z").add(b"a", 2)
    space.hash(b"h").set(b"lock", b"1")
    space.hash(b"h").expire_field_in(b"lock", 10)
    space.list(b"l").push(b"1")
    space.set(b"s").add(b"m")
    space.string(b"t").set(b"7")
    space.expire_in(b"t", 20)
    other.string(b"old").set(b"gone")
    other.load(space.dump())
    assert other.dump() == space.dump()
    assert other.string(b"t").increment(1) == 8
    assert other.dump()[b"t"] == KeyDump(kind=KeyType.STRING, value=b"8", ttl_ms=20)
    other.advance(20)
    assert set(other.dump()) == {b"z", b"l", b"s"}


@given(st.integers(1, 7), st.integers(0, 20))
def test_scan_returns_each_key_once_despite_deletes(budget: int, keys: int) -> None:
    space, cursor = Keyspace(), 0
    seen: list[bytes] = []
    for at in range(keys):
        space.string(b"k%d" % at).set(b"v")
    space.string(b"other").set(b"v")
    for _slice in range(keys + 2):
        cursor, found = space.scan(b"k", cursor, budget)
        seen.extend(found)
        for key in found[::2]:
            space.delete(key)
        if not cursor:
            break
    assert cursor == 0
    assert sorted(seen) == sorted(b"k%d" % at for at in range(keys))
