"""At its memory limit a server does all that makes a queue no fuller: random programs go on there as in the model."""

from typing import TypeVar

import pytest

from echomq.protocol.call import Call, Reply
from echomq.protocol.keys import QueueKeys
from tests.contract.test_every_transition import NEEDS_MEMORY
from tests.property.lockstep import LockStep
from tests.property.profiles import run_machine
from tests.support.lua_body import LuaBody
from tests.support.model_body import ModelBody
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer

Answer = TypeVar("Answer")


class FullLua(LuaBody):
    """The scripts on a server that is full whenever something is called but what needs memory."""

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
    """The module's commands there."""

    name = "full module"


@pytest.mark.parametrize(("body", "server"), [(FullLua, "real_server"), (FullModule, "module_server")])
def test_a_full_server_and_the_model_agree_on_random_programs(
    request: pytest.FixtureRequest, body: type[LuaBody], server: str, keys: QueueKeys
) -> None:
    given: RealServer = request.getfixturevalue(server)
    served = body(given.unix_path)

    class Programs(LockStep):
        def __init__(self) -> None:
            super().__init__((ModelBody(), served), keys)

    try:
        run_machine(Programs, default=4, extended=60, steps=60)
    finally:
        served.flush()
        served.close()
