"""The interface for integrations, such as the one for Celery.

An integration runs another framework's tasks on echomq, and needs more than the public API. It imports those internal
names from this module. The interface also includes:

* `EchoMQ.shared` and `EchoMQ.ashared`, which return the state that processes share outside of any queue.
* `Context.record_retry`, for a task that enqueues its own retry.
* The task option `outlive_lease`, for an attempt that cannot be interrupted.
"""

from echomq.app import EchoMQ, state_of
from echomq.engine.tasks.retry import Cancel, ControlFlow
from echomq.engine.worker.shutdown import ShutdownPhase
from echomq.features.admin.shared_state_aio import AsyncSharedState
from echomq.features.admin.shared_state_sync import SharedState
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.scripts import load_script
from echomq.serialization.envelope import is_unauthenticated
from echomq.wiring.worker import ManagedWorker

__all__ = [
    "TRANSITIONS",
    "AsyncSharedState",
    "Cancel",
    "ControlFlow",
    "ManagedWorker",
    "SharedState",
    "ShutdownPhase",
    "check_breaker",
    "is_unauthenticated",
    "load_script",
]


def check_breaker(app: EchoMQ) -> None:
    """Fail fast if echomq's circuit breaker knows that the server is down.

    Call this before another client library contacts the same server, so that it does not wait for its own timeout.

    Raises:
        DisconnectedError: An enqueue has given up, and the server still accepts no writes.
    """
    state_of(app).session.breaker.check()
