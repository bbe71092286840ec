"""The fast encoder for large commands."""

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq.connector.dispatch import MAX_SMALL_ARGS, ModuleDispatcher, pack_large
from echomq.connector.resp import pack
from echomq.protocol import NewJob
from echomq.protocol.enqueue.calls import enqueue_many
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from tests.support.state import to_bytes

ARGS = st.lists(st.binary(max_size=1100) | st.integers(), max_size=20)


@given(st.lists(st.binary(max_size=9), min_size=1), st.lists(st.binary(max_size=9)), ARGS)
def test_matches_hiredis(name: list[bytes], keys: list[bytes], args: list[bytes | int]) -> None:
    assert pack_large(name, keys, args) == pack((*name, *keys, *args))


@pytest.mark.parametrize("size", [0, 1023, 1024, 70_000])
def test_handles_long_values(size: int) -> None:
    assert pack_large((b"X",), (b"k",), (b"a", b"x" * size, 12)) == pack((b"X", b"k", b"a", b"x" * size, b"12"))


def test_small_and_large_encodings_agree() -> None:
    jobs = [NewJob(JobId.from_snowflake(number), b"payload", 3, "lane") for number in range(MAX_SMALL_ARGS)]
    for count in (1, MAX_SMALL_ARGS // 4, MAX_SMALL_ARGS):
        call = enqueue_many(QueueKeys("q"), jobs[:count])
        reader = hiredis.Reader()
        reader.feed(ModuleDispatcher().encode(call))
        parts = reader.gets()
        assert isinstance(parts, list)
        assert parts[0] == b"EVALSHA"
        assert parts[2:] == [b"2", *call.keys, *map(to_bytes, call.args)]
