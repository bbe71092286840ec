"""The bodies of all transitions run random programs in step: see `lockstep`.

Under the profile ``soak`` (``make soak``) the programs are longer and many more, under ``ports`` (``make ports``) they
are fewer.
"""

import pytest

from echomq.protocol.keys import QueueKeys
from tests.property.lockstep import LockStep
from tests.property.profiles import run_machine
from tests.support.lua_body import LuaBody
from tests.support.model_body import ModelBody
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer


@pytest.mark.parametrize(("body", "server"), [(LuaBody, "real_server"), (ModuleBody, "module_server")])
def test_a_server_and_the_model_agree_on_random_programs(
    request: pytest.FixtureRequest, body: type[LuaBody], server: str, keys: QueueKeys
) -> None:
    given: RealServer = request.getfixturevalue(server)
    served = body(given.unix_path)

    class Programs(LockStep):
        def __init__(self) -> None:
            super().__init__((ModelBody(), served), keys)

    try:
        run_machine(Programs, default=15, extended=250, steps=60, soak=True)
    finally:
        served.flush()
        served.close()
