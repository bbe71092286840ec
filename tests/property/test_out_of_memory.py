"""A server at its memory limit still runs every transition that does not add data."""

import pytest

from echomq.protocol.call import Call, Reply
from echomq.protocol.keys import QueueKeys
from tests.contract.test_every_transition import NEEDS_MEMORY
from tests.property.lockstep import LockStep
from tests.property.profiles import run_machine
from tests.support.lua_body import LuaBody
from tests.support.memory_body import MemoryBody
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer


class FullLua(LuaBody):
    """Runs the Lua scripts over the memory limit, except those that need memory."""

    name = "full lua"

    def reply(self, call: Call[object]) -> Reply:
        if call.transition.name in NEEDS_MEMORY:
            return super().reply(call)
        self.connection.execute("CONFIG", "SET", "maxmemory", "1")
        try:
            return super().reply(call)
        finally:
            self.connection.execute("CONFIG", "SET", "maxmemory", "0")


class FullModule(FullLua, ModuleBody):
    """The same for the C module."""

    name = "full module"


@pytest.mark.slow
@pytest.mark.parametrize(("body", "server"), [(FullLua, "real_server"), (FullModule, "module_server")])
def test_out_of_memory_server_matches_memory(
    request: pytest.FixtureRequest, body: type[LuaBody], server: str, keys: QueueKeys
) -> None:
    running: RealServer = request.getfixturevalue(server)
    implementation = body(running.unix_path)

    class StateMachine(LockStep):
        def __init__(self) -> None:
            super().__init__((MemoryBody(), implementation), keys)

    try:
        run_machine(StateMachine, default=4, extended=60, steps=60)
    finally:
        implementation.flush()
        implementation.close()
