"""What docs/wire.md says under "The module": where a command is not as its script."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.protocol.call import Call, ErrorReply
from echomq.protocol.keys import QueueKeys
from echomq.protocol.scripts import load_script
from echomq.protocol.transitions.claim import claim, claim_many, gbclaim, gclaim, gwclaim, take
from echomq.protocol.transitions.enqueue import enqueue, genqueue
from tests.contract.samples import SAMPLES
from tests.support.case import Case
from tests.support.connection import CommandPart
from tests.support.jobs import J1
from tests.support.model_body import ModelBody
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer

SECTION = " ".join(
    (Path(__file__).parents[2] / "docs" / "protocol" / "connections.md")
    .read_text(encoding="utf-8")
    .partition("\n## Module commands\n")[2]
    .partition("\n## ")[0]
    .split()
)
LEASE_MS = 60_000
LONG = b"1" * (64 * 1024 + 1)
CLAIMS: dict[str, Callable[[QueueKeys], Call[object]]] = {
    "claim": lambda keys: claim(keys, lease_ms=LEASE_MS),
    "claim_many": lambda keys: claim_many(keys, lease_ms=LEASE_MS, size=1),
    "gclaim": lambda keys: gclaim(keys, lease_ms=LEASE_MS),
    "gwclaim": lambda keys: gwclaim(keys, lease_ms=LEASE_MS),
    "gbclaim": lambda keys: gbclaim(keys, lease_ms=LEASE_MS),
    "take": lambda keys: take(keys, lease_ms=LEASE_MS, size=1),
}
CALLS: dict[str, Call[object]] = {
    sample.name.split()[0]: sample.build(Case(ModelBody(), QueueKeys("q")))[1]
    for sample in SAMPLES
    if sample.name.split()[0] in NATIVE_COMMANDS
}


@pytest.fixture
def body(module_server: RealServer) -> Iterator[ModuleBody]:
    body = ModuleBody(module_server.unix_path)
    try:
        yield body
    finally:
        body.flush()
        body.close()


def packed(call: Call[object]) -> list[CommandPart]:
    return [f"EMQ.{call.transition.name.upper()}", *call.keys, *call.args]


def refused(body: ModuleBody, *command: CommandPart) -> str:
    """Send a command that must be refused and change nothing; return why."""
    before = body.dump()
    reply = body.connection.execute(*command)
    assert isinstance(reply, ErrorReply), reply
    assert body.dump() == before
    return reply.text


@pytest.mark.parametrize(
    "call",
    [call for call in CALLS.values() if call.transition.optional_keys],
    ids=lambda call: str(call.transition.name),
)
def test_a_call_that_leaves_out_a_key_is_no_command(body: ModuleBody, call: Call[object]) -> None:
    name, *rest = packed(call)
    least = len(call.transition.keys) - call.transition.optional_keys

    # All that may be left out is: what comes then is taken for a key, and too few arguments are left.
    text = refused(body, name, *rest[:least], *call.args[:1])
    assert text.startswith(f"ERR {call.transition.name} takes the keys ")


def test_the_take_tells_that_it_can_wait(body: ModuleBody) -> None:
    assert refused(body, *packed(CALLS["take"]), "1", "2", "3", "4", "5").endswith(" [park_ms] [BLOCK block_ms]")


@pytest.mark.parametrize("spelling", ["+7", " 7", "07", "7.0", "7e0", "0x7", ""])
def test_a_number_has_one_spelling(body: ModuleBody, keys: QueueKeys, spelling: str) -> None:
    text = refused(body, "EMQ.CLAIM", keys.pending, keys.active, keys.base, spelling)

    assert text.startswith("ERR lease_ms must be a whole number from 1 to ")


@pytest.mark.parametrize("place", range(1, 5))
def test_what_is_longer_than_64_kib_is_no_key_id_or_number(body: ModuleBody, keys: QueueKeys, place: int) -> None:
    command: list[CommandPart] = ["EMQ.ENQUEUE", keys.job(J1), keys.pending, keys.wake, bytes(J1), b"x"]
    command[place] = LONG

    text = refused(body, *command)
    assert text == "ERR a key, an id or a number is longer than 64 KiB"
    assert f"`{text}`" in SECTION


def test_a_payload_may_be_longer(body: ModuleBody, keys: QueueKeys) -> None:
    assert body.connection.execute("EMQ.ENQUEUE", keys.job(J1), keys.pending, keys.wake, bytes(J1), LONG) == 1


def test_one_key_for_two_types_is_refused(body: ModuleBody, keys: QueueKeys) -> None:
    text = refused(body, "EMQ.ENQUEUE", keys.pending, keys.pending, keys.wake, bytes(J1), b"x")

    assert text.startswith("WRONGTYPE ")


@pytest.mark.parametrize("name", CLAIMS)
def test_a_claim_by_a_command_writes_when_it_was(body: ModuleBody, keys: QueueKeys, name: str) -> None:
    in_a_lane = name.startswith("g")
    body.run(genqueue(keys, J1, b"x", lane="a") if in_a_lane else enqueue(keys, J1, b"x"))
    server_ms = body.connection.execute("TIME")

    assert body.connection.execute("HGET", keys.job(J1), "claimed_at") is None
    assert not isinstance(body.connection.execute(*packed(CLAIMS[name](keys))), ErrorReply)
    claimed_at = body.connection.execute("HGET", keys.job(J1), "claimed_at")
    assert isinstance(claimed_at, bytes)
    assert isinstance(server_ms, list)
    assert 0 <= int(claimed_at) - int(server_ms[0]) * 1000 < LEASE_MS
    assert name in SECTION.partition("*Claims*")[2].partition(")")[0]


def test_a_claim_by_a_script_leaves_it_as_it_stands(body: ModuleBody, keys: QueueKeys) -> None:
    body.run(enqueue(keys, J1, b"x"))
    body.connection.execute("HSET", keys.job(J1), "claimed_at", "12345")
    call = claim(keys, lease_ms=LEASE_MS)

    assert body.connection.execute("EVAL", load_script(call.transition).text, len(call.keys), *call.keys, *call.args)
    assert body.connection.execute("HGET", keys.job(J1), "claimed_at") == b"12345"


def test_who_greets_finds_the_module(body: ModuleBody) -> None:
    modules = body.connection.execute("HELLO")
    assert isinstance(modules, list)
    assert [b"name", b"echomq", b"ver", 1] in [told[:4] for told in modules[modules.index(b"modules") + 1]]
