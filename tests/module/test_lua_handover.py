"""Data written by the module loads without it, and the Lua scripts can continue from there."""

from pathlib import Path
from random import Random

import pytest

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.scripts import load_script
from tests.fuzz.calls import random_call
from tests.fuzz.databases import random_database
from tests.fuzz.state import dump, tokens, without_expiring
from tests.support.connection import RawConnection
from tests.support.module_body import native_commands
from tests.support.servers import RealServer
from tests.support.unloading import assert_server_survives, unload

pytestmark = pytest.mark.slow

_LUA_TRANSITIONS = ("enqueue", "claim", "gclaim", "complete", "retry", "reap", "promote")
_AOF_ARGS = ("--save", "", "--appendonly", "yes", "--appendfsync", "always")


def _run_native_calls(connection: RawConnection, rng: Random, calls: int) -> None:
    """Populate a random database and run random module calls on it."""
    native = [t for t in TRANSITIONS if t.name in native_commands(connection)]
    connection.pipeline(random_database(rng, connection.now_ms()))
    for _ in range(calls):
        connection.execute(*random_call(rng, native, tokens(dump(connection)[0])).command)


def _server(directory: Path, *arguments: str) -> RealServer:
    return RealServer(directory, port=0, persistent=False, arguments=(*_AOF_ARGS, *arguments))


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(4))
def test_lua_continues_from_aof_written_by_module(tmp_path: Path, seed: int, module: str) -> None:
    rng = Random(seed)
    server = _server(tmp_path, "--loadmodule", module)
    server.start()
    try:
        with RawConnection(server.unix_path) as connection:
            _run_native_calls(connection, rng, 150)
            before = dump(connection)
        server.kill()
        server = _server(tmp_path)
        server.start()
        with RawConnection(server.unix_path) as connection:
            assert "unknown command" in str(connection.execute("EMQ.CLAIM"))
            assert without_expiring(dump(connection)[0]) == without_expiring(before[0])
            _run_lua_calls(connection, rng)
    finally:
        server.kill()


def test_module_can_be_unloaded_and_reloaded_with_jobs(tmp_path: Path, module: str) -> None:
    rng = Random(7)
    server = _server(tmp_path, "--loadmodule", module, "--enable-module-command", "yes")
    server.start()
    try:
        with RawConnection(server.unix_path) as connection:
            for _ in range(3):
                _run_native_calls(connection, rng, 60)
                before = dump(connection)
                assert unload(connection) == b"OK"
                assert_server_survives(connection)
                assert without_expiring(dump(connection)[0]) == without_expiring(before[0])
                assert "unknown command" in str(connection.execute("EMQ.CLAIM"))
                _run_lua_calls(connection, rng)
                assert connection.execute("MODULE", "LOAD", module) in (b"OK", "OK")
    finally:
        server.kill()


def _run_lua_calls(connection: RawConnection, rng: Random) -> None:
    """Run random Lua calls, and check that well-formed ones fail only with expected error codes."""
    transitions = [t for t in TRANSITIONS if t.name in _LUA_TRANSITIONS]
    for _ in range(60):
        call = random_call(rng, transitions, tokens(dump(connection)[0]))
        keys = len(call.transition.keys)
        reply: Reply = connection.execute(
            b"EVAL", load_script(call.transition).text, min(keys, len(call.parts)), *call.parts
        )
        if call.is_well_formed and isinstance(reply, ErrorReply):
            assert reply.code in ("ERR", "EMQDECLINE", "EMQSTALE", "EMQKIND", "WRONGTYPE"), reply
