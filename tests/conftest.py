"""Shared fixtures, markers and command-line options. See README.md for the test tiers."""

import gc
import itertools
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

# Make `tests.*` importable regardless of how pytest was started.
sys.path[:0] = [root for root in [str(Path(__file__).parents[1])] if root not in sys.path]

pytest.register_assert_rewrite("tests.support.case")

from echomq.protocol.keys import QueueKeys  # noqa: E402
from tests.support.bodies import BODIES, open_body  # noqa: E402
from tests.support.body import Body  # noqa: E402
from tests.support.case import Case  # noqa: E402
from tests.support.connection import RawConnection  # noqa: E402
from tests.support.features import server_version, skip_reason  # noqa: E402
from tests.support.randomness import configure_randomness  # noqa: E402
from tests.support.script_flusher import ScriptFlusher  # noqa: E402
from tests.support.selection import REPEAT, Selection  # noqa: E402
from tests.support.servers import RealServer, built_module, valkey_server  # noqa: E402
from tests.support.subprocesses import restore_default_signals  # noqa: E402

collect_ignore = ["windows"]  # They have their own configuration.

# Markers for tests that need a program which `make test` does not install.
_PROGRAMS = {"postgres": "PostgreSQL", "mariadb": "MariaDB", "browser": "Chromium", "prometheus": "Prometheus"}
_DATABASES = 16
_numbers = itertools.count()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--extended", action="store_true", help="also run extended tests and all sampled parameter sets")
    parser.addoption("--one-in", type=int, default=1, metavar="N", help="run one in N tests of each file")
    parser.addoption("--sample", type=int, default=0, metavar="K", help="which of the N samples of --one-in to run")
    parser.addoption("--explore", action="store_true", help="draw new examples and a new test order")
    for marker, program in _PROGRAMS.items():
        parser.addoption(f"--{marker}", action="store_true", help=f"also run the tests that need {program}")
    parser.addoption(
        "--script-flush-hz",
        type=float,
        default=0.0,
        help="flush the script cache of each server in use this many times per second, so any call may get NOSCRIPT",
    )


@pytest.hookimpl(tryfirst=True)  # Before the plugins read their seed and profile.
def pytest_configure(config: pytest.Config) -> None:
    restore_default_signals()
    config.pluginmanager.import_plugin("tests.support.tiers")
    config.pluginmanager.register(Selection(config))
    if hz := config.getoption("--script-flush-hz"):
        config.pluginmanager.register(ScriptFlusher(hz))
    for marker in (
        "needs(feature): skip unless the server has the feature; see tests/support/features.py",
        "extended: run only with --extended",
        "keeps_scripts: depends on the order of pipelined calls, which resending one after NOSCRIPT changes",
        *(f"{marker}: run only with --{marker}" for marker in _PROGRAMS),
        "sample(count, one_in): without --extended, run only this many cases per implementation, or this share",
    ):
        config.addinivalue_line("markers", marker)
    configure_randomness(config)


def pytest_report_header() -> str:
    return f"server: {server_version()}"


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    excluded: set[pytest.Item] = set()
    for marker in _PROGRAMS:
        if not config.getoption(f"--{marker}"):
            excluded |= {item for item in items if item.get_closest_marker(marker)}
    if excluded:
        config.hook.pytest_deselected(items=list(excluded))
        items[:] = [item for item in items if item not in excluded]
    for item in items:
        for mark in item.iter_markers("needs"):
            if (reason := skip_reason(*mark.args)) is not None:
                item.add_marker(pytest.mark.skip(reason=reason))


def pytest_sessionstart() -> None:
    """Spare the garbage collector from scanning the growing list of tests again and again."""
    gc.set_threshold(0)


def pytest_collection_finish() -> None:
    """Exclude collected tests from garbage collection: scanning them can pause a worker for a whole lease."""
    gc.set_threshold(10_000)  # Most of a test's objects are then freed before a collection would scan them.
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module")
def refreeze_gc() -> Iterator[None]:
    """Exclude the collected tests from garbage collection again, after code that calls `gc.unfreeze`."""
    gc.collect()  # Frozen garbage would never raise its ResourceWarning.
    yield
    gc.freeze()


@pytest.fixture(scope="module")
def server() -> Iterator[RealServer]:
    """A server used by a single test file."""
    with valkey_server() as started:
        yield started


@pytest.fixture(scope="session")
def real_server() -> Iterator[RealServer]:
    """A server shared by all tests in this process. Tests must delete the queue keys they create."""
    with valkey_server() as server:
        yield server
        _assert_no_leftover_keys(server)


@pytest.fixture(scope="session")
def module() -> str:
    """The path of the native module, built from this tree."""
    path = built_module()
    if path is None:
        pytest.skip("the native module needs a C compiler")
    return path


@pytest.fixture(scope="session")
def module_server(module: str) -> Iterator[RealServer]:
    """Like `real_server`, with the native module loaded."""
    with valkey_server("--loadmodule", module) as server:
        yield server
        _assert_no_leftover_keys(server)


def _assert_no_leftover_keys(server: RealServer) -> None:
    with RawConnection(server.unix_path) as connection:
        for number in range(_DATABASES):
            connection.execute("SELECT", number)
            keys = connection.execute("KEYS", "*")
            assert isinstance(keys, list)
            leftover = [key for key in keys if not key.startswith(b"{emq}:")]
            assert not leftover, f"keys that no test cleaned up in database {number}: {leftover}"


@pytest.fixture
def keys() -> QueueKeys:
    """The keys of a queue that no other test uses."""
    return QueueKeys(f"q{next(_numbers)}")


@pytest.fixture(params=[pytest.param(name, marks=() if name == "lua" else REPEAT) for name in BODIES])
def body(request: pytest.FixtureRequest) -> Iterator[Body]:
    """Each implementation of the transitions (Lua on a server, C, and Lua in memory), with an empty database."""
    servers = [partial(request.getfixturevalue, name) for name in ("real_server", "module_server")]
    with open_body(request.param, *servers) as opened:
        try:
            yield opened
        finally:
            opened.flush()


@pytest.fixture
def case(body: Body, keys: QueueKeys) -> Case:
    """A queue on each implementation."""
    return Case(body, keys)
