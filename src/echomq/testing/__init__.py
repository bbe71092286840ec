"""For the tests of programs that use echomq: an application in memory, whose jobs run when told. `docs/testing.md`.

with memory_app(app) as test:
    sign_up("ada@example.com")
    test.assert_enqueued(welcome, 42)
    test.drain_sync()

With pytest the fixtures `echomq_app`, `echomq_real_app` and `echomq_server` are there by themselves.
"""

from echomq.testing.app import AppUnderTest, MemoryApp, memory_app, server_app
from echomq.testing.assertions import EnqueuedJob
from echomq.testing.clock import ManualClock
from echomq.testing.context import FakeJob
from echomq.testing.drain import AttemptOutcome, DrainedAttempt, DrainReport
from echomq.testing.server import PrivateServer, private_server

__all__ = [
    "AppUnderTest",
    "AttemptOutcome",
    "DrainReport",
    "DrainedAttempt",
    "EnqueuedJob",
    "FakeJob",
    "ManualClock",
    "MemoryApp",
    "PrivateServer",
    "memory_app",
    "private_server",
    "server_app",
]
