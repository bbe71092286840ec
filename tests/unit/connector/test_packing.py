"""The encoding of commands."""

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq.connector.dispatch import ModuleDispatcher
from echomq.connector.resp import pack
from echomq.protocol import NewJob
from echomq.protocol.enqueue.calls import enqueue_many
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from tests.support.state import to_bytes


@given(st.lists(st.binary(max_size=1100) | st.text() | st.integers(), min_size=1, max_size=20))
def test_matches_hiredis(command: list[bytes | str | int]) -> None:
    assert pack(command) == hiredis.pack_command(tuple(map(to_bytes, command)))  # type: ignore[arg-type]  # wrong stub


@pytest.mark.parametrize("size", [0, 1024, 1025, 70_000])
def test_handles_long_values(size: int) -> None:
    assert pack((b"x" * size, 12)) == b"*2\r\n$%d\r\n%b\r\n$2\r\n12\r\n" % (size, b"x" * size)


def test_call_is_encoded_with_its_keys_and_arguments() -> None:
    jobs = [NewJob(JobId.from_snowflake(number), b"payload", 3, "lane") for number in range(64)]
    for count in (1, 16, 64):
        call = enqueue_many(QueueKeys("q"), jobs[:count])
        reader = hiredis.Reader()
        reader.feed(ModuleDispatcher().encode(call))
        parts = reader.gets()
        assert isinstance(parts, list)
        assert parts[0] == b"EVALSHA"
        assert parts[2:] == [b"2", *call.keys, *map(to_bytes, call.args)]
