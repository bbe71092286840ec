"""Keep a project's tests away from its real Valkey server, as Django does for email and databases.

Under Django's test runner, the first enqueue switches the application to an in-memory server, on which no worker runs.
A test can choose a server itself with `echomq.testing`. Each such choice is an *override*, as is the switch here.
"""

import sys
import threading
from contextlib import ExitStack

from echomq.app import EchoMQ
from echomq.connector.isolation import ACTIVE_OVERRIDES, block_real_servers_when
from echomq.engine.tasks.middleware import Middleware


def is_under_test() -> bool:
    """Return whether `setup_test_environment` is in effect. Django's test runner and pytest-django both call it."""
    # Django sends no signal for this, and importing `django.test` would slow down every process.
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


class IsolationMiddleware(Middleware):
    """Sends jobs to an in-memory server, where they never run, if a test has not chosen a server itself."""

    def __init__(self, app: EchoMQ) -> None:
        self._app = app
        self._lock = threading.Lock()
        self._override: ExitStack | None = None
        block_real_servers_when(is_under_test)  # Calls other than enqueues raise instead of reaching the server.

    def _before_enqueue(self) -> None:
        """Switch servers if the test environment was set up or torn down since the last job."""
        if is_under_test() == (self._override is not None):
            return
        from echomq.testing import memory_app  # noqa: PLC0415 - only tests need it

        with self._lock:
            if self._override is None and not ACTIVE_OVERRIDES:
                self._override = ExitStack()
                self._override.enter_context(memory_app(self._app))
            elif self._override is not None and len(ACTIVE_OVERRIDES) == 1 and not is_under_test():
                # The tests are over, and the only override that is left is ours.
                self._override.close()
                self._override = None
