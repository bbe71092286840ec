"""The embedded server's command line."""

from pathlib import Path

from echomq.embedded.paths import ServerPaths
from echomq.embedded.server import ServerConfig, server_arguments


def option(arguments: list[str], name: str) -> list[str]:
    start = arguments.index(f"--{name}") + 1
    values: list[str] = []
    for argument in arguments[start:]:
        if argument.startswith("--"):
            break
        values.append(argument)
    return values


def arguments_of(config: ServerConfig) -> list[str]:
    return list(server_arguments(Path("/bin/server"), ServerPaths.for_state_dir(Path("/h o/m")), config))


def test_defaults_disable_tcp_and_eviction() -> None:
    arguments = arguments_of(ServerConfig())
    assert arguments[0] == "/bin/server"
    assert option(arguments, "port") == ["0"]
    assert option(arguments, "maxmemory") == ["0"]
    assert option(arguments, "unixsocket") == ["/h o/m/valkey.sock"]
    assert option(arguments, "unixsocketperm") == ["700"]


def test_stores_job_rows_compactly() -> None:
    assert option(arguments_of(ServerConfig()), "hash-max-listpack-value") == ["1024"]


def test_enables_append_only_file() -> None:
    arguments = arguments_of(ServerConfig())
    assert option(arguments, "appendonly") == ["yes"]
    assert option(arguments, "appendfsync") == ["everysec"]
    assert option(arguments, "aof-load-truncated") == ["yes"]
    assert option(arguments, "save") == [""]


def test_loads_modules_in_order() -> None:
    arguments = arguments_of(ServerConfig(modules=(Path("/a.so"), Path("/b.so"))))
    assert arguments[-4:] == ["--loadmodule", "/a.so", "--loadmodule", "/b.so"]


def test_applies_tcp_settings() -> None:
    arguments = arguments_of(ServerConfig(port=7000, bind=("10.0.0.1", "::1"), protected=False))
    assert option(arguments, "port") == ["7000"]
    assert option(arguments, "bind") == ["10.0.0.1", "::1"]
    assert option(arguments, "protected-mode") == ["no"]
