"""The module does not load if a command that it requires has been renamed."""

import re
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.fuzz.server import fuzz_server
from tests.module.helpers import SOURCES
from tests.support.connection import RawConnection
from tests.support.features import has_feature
from tests.support.servers import free_port

SOURCE_TEXT = "".join(path.read_text(encoding="utf-8") for path in SOURCES)
CALLED = set(re.findall(r'RedisModule_(?:Call|Replicate)\([^,]+,\s+"(\w+)"', SOURCE_TEXT))
OPTIONAL = {
    "CLIENT",  # only for unloading
    "EXISTS",  # only in a cluster
    "PUBLISH",  # only for result notifications, as in Lua
}


def loads_without(module: str, command: str, *settings: str) -> bool:
    """Try to load the module with `command` renamed. Uses `fuzz_server`, which starts without sending PING."""
    renamed = ("--port", "0", "--enable-module-command", "yes", "--rename-command", command, "OTHER", *settings)
    with (
        TemporaryDirectory(prefix="emq-") as directory,
        fuzz_server(Path(directory, "m"), *renamed, sanitized=False) as (path, _),
        RawConnection(path) as connection,
    ):
        loaded = connection.execute("MODULE", "LOAD", module) == b"OK"
        assert loaded or f"command {command} is renamed" in Path(directory, "m", "log").read_text(encoding="utf-8")
    return loaded


@pytest.mark.parametrize("command", sorted(CALLED - {"PING"}))
@pytest.mark.sample(5)
def test_requires_commands_it_calls_or_replicates(module: str, command: str) -> None:
    assert loads_without(module, command) == (command in OPTIONAL)


def test_requires_ping_on_older_servers(module: str) -> None:
    assert loads_without(module, "PING") == has_feature("prefix_acl")


@pytest.mark.slow
def test_requires_exists_in_cluster(module: str) -> None:
    assert not loads_without(module, "EXISTS", "--cluster-enabled", "yes", "--cluster-port", str(free_port()))
