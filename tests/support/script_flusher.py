"""Implements `--script-flush-hz`, which makes the test servers forget their scripts while a test runs."""

import contextlib
import socket
import threading
from collections.abc import Generator, Iterator

import pytest

from tests.support.servers import RealServer


class ScriptFlusher:
    """A pytest plugin. Flushes are costly, so it skips the shared servers that the running test does not use."""

    def __init__(self, hz: float) -> None:
        self._period_s = 1.0 / hz
        self._servers: list[RealServer] = []
        self._shared_by: dict[RealServer, str] = {}  # The name of the fixture that started each.
        self._request: pytest.FixtureRequest | None = None

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[object]) -> Generator[None, object, object]:
        before = len(self._servers)
        value = yield
        if fixturedef.scope in ("session", "package"):
            for server in self._servers[before:]:
                self._shared_by.setdefault(server, fixturedef.argname)
        return value

    @pytest.fixture(autouse=True)
    def _record_request(self, request: pytest.FixtureRequest) -> Iterator[None]:
        self._request = request
        yield
        self._request = None

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self) -> Generator[None, object, object]:
        original_start = RealServer.start

        def start(server: RealServer, *arguments: float) -> None:
            original_start(server, *arguments)
            self._servers.append(server)

        done = threading.Event()
        thread = threading.Thread(target=self._run, args=(done,), name="script-flusher")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(RealServer, "start", start)
            thread.start()
            try:
                return (yield)
            finally:
                done.set()
                thread.join()

    def _run(self, done: threading.Event) -> None:
        while not done.wait(self._period_s):
            for server in self._servers_in_use():
                # The test may have stopped or frozen the server.
                with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as peer:
                    peer.settimeout(0.2)
                    peer.connect(server.unix_path)
                    peer.sendall(b"SCRIPT FLUSH SYNC\r\n")
                    peer.recv(64)

    def _servers_in_use(self) -> list[RealServer]:
        servers = [server for server in self._servers if server.is_running and not server.is_exclusive]
        if (request := self._request) is None:
            return servers
        if request.node.get_closest_marker("keeps_scripts"):
            return []
        names = request.fixturenames  # It grows with each `getfixturevalue`.
        return [server for server in servers if server not in self._shared_by or self._shared_by[server] in names]
