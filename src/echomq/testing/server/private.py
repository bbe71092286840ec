"""A throwaway real server for tests.

It is echomq's *embedded* server: a local Valkey process, which a daemon stops once nobody has used it for `linger_ms`.
"""

import contextlib
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.connector.isolation import allow_test_server
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.embedded import acquire
from echomq.embedded.locks import POLL_MS, is_held
from echomq.embedded.paths import ServerPaths
from echomq.errors import EmbeddedServerError

_LINGER_MS = 50
_STOP_TIMEOUT_S = 30


@dataclass(frozen=True, slots=True)
class PrivateServer:
    """A running test server.

    Attributes:
        url: The address to connect to.
    """

    url: str

    def clear(self) -> None:
        """Delete all data on the server."""
        with SyncConnector(ConnectionOptions(url=self.url)) as client:
            client.command("FLUSHALL")


@contextlib.contextmanager
def private_server() -> Iterator[PrivateServer]:
    """Run a server in a temporary directory for the duration of a `with` block.

    Raises:
        EmbeddedServerError: The `embedded` extra is not installed, or the server failed to start or stop.
    """
    # Unix socket paths are limited in length, and pytest's temporary paths are too long.
    # If the block raises, the server may write while its directory is deleted. That must not hide the block's error.
    with tempfile.TemporaryDirectory(prefix="echomq-", ignore_cleanup_errors=True) as name:
        state_dir = Path(name)
        with acquire(state_dir, linger_ms=_LINGER_MS) as server, allow_test_server(server.url):
            yield PrivateServer(server.url)
        _wait_until_stopped(ServerPaths.for_state_dir(state_dir))


def _wait_until_stopped(paths: ServerPaths) -> None:
    """Wait for the server and its daemon to exit, so that the directory can be deleted."""
    deadline = SYSTEM_CLOCK.monotonic() + _STOP_TIMEOUT_S
    while is_held(paths.daemon_lock) or is_held(paths.server_lock):
        if SYSTEM_CLOCK.monotonic() > deadline:
            raise EmbeddedServerError(
                f"The private server in {paths.state_dir} did not stop within {_STOP_TIMEOUT_S}s. Is it still in use?"
            )
        SYSTEM_CLOCK.sleep(POLL_MS / 1000)
