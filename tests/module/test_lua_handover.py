"""What the module leaves behind is anybody's: a log that it wrote loads without it, and scripts go on after it."""

from pathlib import Path
from random import Random
from typing import cast

import pytest

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.scripts import load_script
from tests.fuzz.calls import random_call
from tests.fuzz.databases import random_database
from tests.fuzz.state import State, dump, tokens
from tests.support.connection import RawConnection
from tests.support.module_body import native_commands
from tests.support.servers import RealServer
from tests.support.unloading import assert_server_survives, unload

_BY_SCRIPT = ("enqueue", "claim", "gclaim", "complete", "retry", "reap", "promote")
_LOG = ("--save", "", "--appendonly", "yes", "--appendfsync", "always")


def _load(wire: RawConnection, rng: Random, calls: int) -> None:
    """Run a mixed load by the module over a world of every state."""
    served = [t for t in TRANSITIONS if t.name in native_commands(wire)]
    wire.pipeline(random_database(rng, wire.now_ms()))
    for _ in range(calls):
        wire.execute(*random_call(rng, served, tokens(dump(wire)[0])).command)


def _server(directory: Path, *arguments: str) -> RealServer:
    return RealServer(directory, port=0, persistent=False, arguments=(*_LOG, *arguments))


@pytest.mark.parametrize("seed", range(4))
def test_a_log_of_the_module_loads_without_it_and_scripts_go_on(tmp_path: Path, seed: int, module: str) -> None:
    rng = Random(seed)
    server = _server(tmp_path, "--loadmodule", module)
    server.start()
    try:
        with RawConnection(server.unix_path) as wire:
            _load(wire, rng, 150)
            left = dump(wire)
        server.kill()
        server = _server(tmp_path)
        server.start()
        with RawConnection(server.unix_path) as wire:
            assert "unknown command" in str(wire.execute("EMQ.WAKE"))
            assert _lasting(dump(wire)[0]) == _lasting(left[0])
            _go_on(wire, rng)
    finally:
        server.kill()


def test_the_module_is_unloaded_with_jobs_in_every_state_and_comes_back(tmp_path: Path, module: str) -> None:
    rng = Random(7)
    server = _server(tmp_path, "--loadmodule", module, "--enable-module-command", "yes")
    server.start()
    try:
        with RawConnection(server.unix_path) as wire:
            for _ in range(3):
                _load(wire, rng, 60)
                left = dump(wire)
                assert unload(wire) == b"OK"
                assert_server_survives(wire)
                assert _lasting(dump(wire)[0]) == _lasting(left[0])
                assert "unknown command" in str(wire.execute("EMQ.WAKE"))
                _go_on(wire, rng)
                assert wire.execute("MODULE", "LOAD", module) in (b"OK", "OK")
    finally:
        server.kill()


def _lasting(state: State) -> State:
    """Return what does not expire: the rest may do so between two looks."""
    return {key: entry for key, entry in state.items() if cast("int", entry[2]) < 0}


def _go_on(wire: RawConnection, rng: Random) -> None:
    """Run scripts over whatever was left: a call in its usual form is answered, or refused for what is damaged."""
    transitions = [t for t in TRANSITIONS if t.name in _BY_SCRIPT]
    for _ in range(60):
        call = random_call(rng, transitions, tokens(dump(wire)[0]))
        keys = len(call.transition.keys)
        reply: Reply = wire.execute(b"EVAL", load_script(call.transition).text, min(keys, len(call.parts)), *call.parts)
        if call.is_proper and isinstance(reply, ErrorReply):
            assert reply.code in ("ERR", "EMQSTALE", "EMQKIND", "WRONGTYPE"), reply
