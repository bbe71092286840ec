# Generated from client/_async/tasks/references.py by tools/generate_sync.py. Do not edit.
"""Reject the jobs of `EchoMQ.task_by_name` that would bypass a limit which only the workers know.

This depends on what running workers declare. A job that gets through without them is dead-lettered by its worker.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.client._sync.runner import SyncCallRunner
from echomq.client.session import SessionManager
from echomq.errors import EchoMQError, InvalidTaskError
from echomq.protocol.declarations.calls import declare
from echomq.tasks import TaskDefinition
from echomq.tasks.limits import BY_NAME_HINT, declare_limited_task

__all__ = ["SyncReferenceChecker"]

_RECHECK_S: Final = 60.0


class SyncReferenceChecker:
    """Looks up each referenced task once a minute."""

    def __init__(self, runner: SyncCallRunner, sessions: SessionManager) -> None:
        self._runner = runner
        self._sessions = sessions

    def check(self, definitions: Iterable[TaskDefinition]) -> None:
        """Raise `InvalidTaskError` for a reference that cannot be enqueued. A failed lookup rejects nothing."""
        due_at = self._sessions.current.references_due_at
        for name, queue in sorted({(each.name, each.queue) for each in definitions if each.is_reference}):
            if due_at.get((name, queue), 0) > SYSTEM_CLOCK.monotonic():
                continue
            limit = None
            with suppress(EchoMQError):
                (limit,) = self._runner.run(declare(self._sessions.namespace, [declare_limited_task(name)]))
            if limit is not None and limit.location != queue:
                hint = f"Pass `queue={limit.location!r}`." if limit.location else BY_NAME_HINT
                raise InvalidTaskError(name, f"this job would bypass its limit, which a reference lacks. {hint}")
            due_at[name, queue] = SYSTEM_CLOCK.monotonic() + _RECHECK_S
