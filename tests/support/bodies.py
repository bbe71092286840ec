"""The implementations ("bodies") that every contract test runs against."""

import contextlib
import os
from collections.abc import Callable, Iterator

from tests.support.body import Body
from tests.support.lua_body import LuaBody
from tests.support.memory_body import MemoryBody
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer

__all__ = ["BODIES", "open_body"]

# The in-memory server is left out when testing other server versions.
BODIES = ("lua", "module") if "ECHOMQ_TEST_SERVER" in os.environ else ("lua", "module", "memory")


@contextlib.contextmanager
def open_body(
    name: str, server: Callable[[], RealServer], module_server: Callable[[], RealServer] | None = None
) -> Iterator[Body]:
    """Open an implementation by name. The server factories are called only if it needs them."""
    match name:
        case "lua" | "module":
            get_server = server if name == "lua" else module_server
            assert get_server is not None, "this test has no server with the module"
            path = get_server().unix_path
            lua = LuaBody(path) if name == "lua" else ModuleBody(path)
            try:
                yield lua
            finally:
                lua.close()
        case "memory":
            yield MemoryBody()
        case _:
            raise LookupError(name)
