"""What the servers differ in, as docs/module.md tells it under "Servers": each server is held to its part of it."""

from collections.abc import Iterator

import pytest

from echomq.protocol.call import ErrorReply
from echomq.protocol.keys import QueueKeys
from echomq.protocol.scripts import load_script
from echomq.protocol.transitions.claim import claim
from echomq.protocol.transitions.enqueue import enqueue
from tests.docs.pages import page
from tests.support.connection import CommandPart, RawConnection
from tests.support.features import has_feature, needs
from tests.support.jobs import J1, J2
from tests.support.servers import RealServer, valkey_server

KEYS = QueueKeys("differ")
PAGE = page("docs/module.md").partition("\n## Servers\n")[2]
CLAIM = claim(KEYS, lease_ms=60_000)
COMMAND: list[CommandPart] = ["EMQ.CLAIM", *CLAIM.keys, *CLAIM.args]
SCRIPT: list[CommandPart] = ["EVAL", load_script(CLAIM.transition).text, len(CLAIM.keys), *CLAIM.keys, *CLAIM.args]


@pytest.fixture(scope="module")
def server(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module) as server:
        yield server


@pytest.fixture
def wire(server: RealServer) -> Iterator[RawConnection]:
    """A line to a server that has two jobs."""
    with RawConnection(server.unix_path) as wire:
        for job in (J1, J2):
            call = enqueue(KEYS, job, b"x")
            assert wire.execute("EMQ.ENQUEUE", *call.keys, *call.args) == 1
        yield wire
        wire.execute("FLUSHALL")


def test_a_pattern_that_is_like_all_keys_passes_where_only_one_key_can_be_asked_about(
    server: RealServer, wire: RawConnection
) -> None:
    assert "`B[^g]*`" in PAGE
    patterns = [f"~{KEYS.base.decode()}[^g]*", f"~{KEYS.base.decode()}"]
    assert wire.execute("ACL", "SETUSER", "most", "on", "nopass", "+@all", *patterns) == b"OK"
    with RawConnection(server.unix_path) as line:
        assert line.execute("AUTH", "most", "x") == b"OK"
        assert isinstance(line.execute(*COMMAND), ErrorReply) == has_feature("prefix_rights")


def test_a_transaction_has_one_time_but_on_redis_7_0(wire: RawConnection) -> None:
    assert "**One transaction**" in PAGE
    wire.pipeline([["MULTI"], COMMAND, ["DEBUG", "SLEEP", "0.05"], COMMAND, ["EXEC"]])
    ends = wire.execute("ZMSCORE", KEYS.active, J1, J2)
    assert isinstance(ends, list)
    assert (ends[0] == ends[1]) == has_feature("module_categories")


@needs("field_ttl")
@pytest.mark.parametrize("words", [COMMAND, SCRIPT], ids=["module", "script"])
def test_a_claim_keeps_the_times_to_live_of_fields_that_it_does_not_write(
    wire: RawConnection, words: list[CommandPart]
) -> None:
    assert "**Times to live of fields**" in PAGE
    fields: list[CommandPart] = ["FIELDS", 3, "payload", "lock", "attempts"]
    wire.execute("HSET", KEYS.job(J1), "lock", "1")
    assert wire.execute("HPEXPIRE", KEYS.job(J1), 60_000, *fields) == [1, 1, 1]
    assert not isinstance(wire.execute(*words), ErrorReply)
    left = wire.execute("HPTTL", KEYS.job(J1), *fields)
    assert isinstance(left, list)
    assert [isinstance(ms, int) and ms > 0 for ms in left] == [True, True, False]
