"""The declared `effect` of each transition, which decides whether it is confirmed, agrees with its script."""

from pathlib import Path

import pytest

from echomq.protocol.call import ErrorReply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.scripts import load_script
from tests.contract.samples import SAMPLES
from tests.contract.test_acl import lua_only, script_commands, send
from tests.support.case import Case
from tests.support.connection import RawConnection, execute
from tests.support.lua_body import LuaBody
from tests.support.servers import RealServer

REFERENCE = Path(__file__).parents[2] / "docs/reference/high-availability.md"
# They include a fragment that can write, but only call the functions in it that read.
INCLUDE_WRITES = {
    "count_blocked",
    "get_blocker",
    "get_limits",
    "list_failures",
    "list_schedules",
    "overview",
    "waiting",
}


def count_changes(connection: RawConnection) -> bytes:
    info = connection.execute("INFO", "persistence")
    assert isinstance(info, bytes)
    return info.partition(b"rdb_changes_since_last_save:")[2].split()[0]


@pytest.mark.parametrize(
    ("effect", "row"), [("renewal", "Renewals"), ("report", "Reports"), ("maintenance", "Maintenance")]
)
def test_reference_lists_the_exempt_transitions(effect: str, row: str) -> None:
    (line,) = [line for line in REFERENCE.read_text(encoding="utf-8").splitlines() if line.startswith(f"| {row} |")]
    names = ", ".join(f"`{transition.name}`" for transition in TRANSITIONS if transition.effect == effect)
    assert line.endswith(f"| {names} |")


def test_only_transitions_without_a_write_command_are_reads(real_server: RealServer) -> None:
    names = execute(real_server, "COMMAND", "LIST", "FILTERBY", "ACLCAT", "write")
    assert isinstance(names, list)
    writes = {name.decode() for name in names} | {"publish"}
    without_writes = {transition.name for transition in TRANSITIONS if not script_commands(transition, writes)}
    reads = {transition.name for transition in TRANSITIONS if transition.effect == "read"}
    assert reads == without_writes | INCLUDE_WRITES


@lua_only
@pytest.mark.slow
def test_declarations_hold_for_every_sample(case: Case) -> None:
    assert isinstance(case.body, LuaBody)
    body, connection = case.body, case.body.connection
    for sample in SAMPLES:
        call = sample.load(body, case.keys)
        transition = call.transition
        if transition.effect == "read" or (
            call.is_exempt and transition.effect == "write"
        ):  # The server rejects any write in such a script.
            reply = connection.execute("EVAL_RO", load_script(transition).text, len(call.keys), *call.keys, *call.args)
            assert not isinstance(reply, ErrorReply), sample
        elif transition.effect == "claim":
            assert transition.is_empty is not None
            before = connection.execute("ZCARD", case.keys.active)
            is_empty = transition.is_empty(send(connection, call))
            assert is_empty == (connection.execute("ZCARD", case.keys.active) == before), sample
            body.flush()
            assert transition.is_empty(send(connection, call)), sample
        elif transition.has_written is not None:
            for _ in range(2):  # The second call finds its work done.
                changes = count_changes(connection)
                assert not transition.has_written(send(connection, call)) or count_changes(connection) != changes, (
                    sample
                )
