"""The module does not load where a command is renamed that it cannot do without."""

import re
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.fuzz.server import fuzz_server
from tests.support.connection import RawConnection
from tests.support.features import has_feature
from tests.support.servers import free_port

SOURCES = "".join(path.read_text(encoding="utf-8") for path in (Path(__file__).parents[2] / "module").glob("*.c"))
CALLED = set(re.findall(r'RedisModule_(?:Call|Replicate)\([^,]+, "(\w+)"', SOURCES))
SPARED = {
    "CLIENT",  # then it is not unloaded
    "EXISTS",  # outside of a cluster
    "PUBLISH",  # then nobody is told, as by a script
}


def loads_without(module: str, command: str, *settings: str) -> bool:
    """The server is the fuzzer's, which is not asked for a PING when it starts."""
    renamed = ("--port", "0", "--enable-module-command", "yes", "--rename-command", command, "OTHER", *settings)
    with (
        TemporaryDirectory(prefix="emq-") as directory,
        fuzz_server(Path(directory, "m"), *renamed, sanitized=False) as (path, _),
        RawConnection(path) as wire,
    ):
        loads = wire.execute("MODULE", "LOAD", module) == b"OK"
        assert loads or f"the command {command} is renamed" in Path(directory, "m", "log").read_text(encoding="utf-8")
    return loads


@pytest.mark.parametrize("command", sorted(CALLED - {"PING"}))
def test_what_it_calls_or_tells_replicas_must_be_there(module: str, command: str) -> None:
    assert loads_without(module, command) == (command in SPARED)


def test_ping_must_be_there_on_the_servers_where_it_is_called(module: str) -> None:
    assert loads_without(module, "PING") == has_feature("prefix_rights")


def test_exists_must_be_there_in_a_cluster(module: str) -> None:
    assert not loads_without(module, "EXISTS", "--cluster-enabled", "yes", "--cluster-port", str(free_port()))
