"""When an allocation fails, a command returns OOM and changes nothing."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from echomq.protocol.call import ErrorReply
from echomq.protocol.keys import QueueKeys
from tests.contract.samples import Sample
from tests.module.helpers import NATIVE_SAMPLES, SOURCES, compile_c
from tests.support.case import Case
from tests.support.lua_body import LuaBody
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer, valkey_server

ONE_IN = 8
TRIES = 40


@pytest.fixture(scope="module")
def failing_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealServer]:
    """A server whose module allocates at nearly every step, with one in eight allocations failing."""
    flags = ["-shared", "-DEMQ_FAIL_ALLOC", "-DEMQ_TABLE_INLINE=1", "-DEMQ_OWNED_INLINE=1"]
    library = compile_c(tmp_path_factory.mktemp("module") / "fail-alloc.so", *flags, *SOURCES)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("EMQ_FAIL_ALLOC_ONE_IN", str(ONE_IN))
        with valkey_server("--loadmodule", library) as server:
            yield server


@pytest.fixture
def failing_body(failing_server: RealServer) -> Iterator[ModuleBody]:
    with closing(ModuleBody(failing_server.unix_path)) as body:
        yield body
        body.flush()


@pytest.fixture
def lua_body(real_server: RealServer) -> Iterator[LuaBody]:
    with closing(LuaBody(real_server.unix_path)) as body:
        yield body
        body.flush()


@pytest.mark.parametrize("sample", NATIVE_SAMPLES, ids=str)
@pytest.mark.sample(12)
@pytest.mark.slow
def test_command_is_atomic_under_allocation_failure(
    failing_body: ModuleBody, lua_body: LuaBody, keys: QueueKeys, sample: Sample
) -> None:
    seed, call = sample.build(Case(lua_body, keys))
    lua_body.load(seed.state())
    expected, after = lua_body.run_exact(call), lua_body.dump()
    failures = successes = 0
    while failures + successes < TRIES or not (failures and successes):
        _, call = sample.build(Case(failing_body, keys))
        failing_body.flush()
        failing_body.load(seed.state())
        reply = failing_body.reply(call)
        if isinstance(reply, ErrorReply):
            assert reply.text.startswith("OOM memory allocation failed"), reply.text
            assert failing_body.dump() == seed.state()
            failures += 1
        else:
            assert type(call.decode(reply)) is type(expected)
            assert failing_body.dump() == after
            successes += 1
