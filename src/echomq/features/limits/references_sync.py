# Generated from references_aio.py by tools/generate_sync.py. Do not edit.
"""Reject the jobs of `EchoMQ.task_by_name` that would bypass a `limit` or `unique` which only the workers know.

A task from `task_by_name` is called a *reference*. Running workers declare their limited tasks on the server, and the
producer looks there before it enqueues a reference. If no worker is running, the enqueue succeeds, and the worker that
later claims the job dead-letters it.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.session.runner_sync import SyncCallRunner
from echomq.engine.tasks.definition import TaskDefinition
from echomq.errors import EchoMQError, InvalidTaskError
from echomq.features.limits.options import BY_NAME_HINT, declare_limited_task
from echomq.protocol.declarations.calls import declare
from echomq.serialization.envelope import peek_task_name

_RECHECK_S: Final = 60.0


class SyncReferenceChecker:
    """Looks up each reference once a minute. `due_at` returns the time of the next lookup by task and queue."""

    def __init__(
        self, runner: SyncCallRunner, namespace: str | None, due_at: Callable[[], dict[tuple[str, str], float]]
    ) -> None:
        self._runner = runner
        self._namespace = namespace
        self._due_at = due_at

    def check(self, definitions: Iterable[TaskDefinition]) -> None:
        """Raise `InvalidTaskError` for a reference that cannot be enqueued. A failed lookup rejects nothing."""
        for name, queue in sorted({(each.name, each.queue) for each in definitions if each.is_reference}):
            self._check(name, queue)

    def check_payload(self, payload: bytes, queue: str) -> None:
        """Like `check`, for a payload that an operator has written and that may name a task."""
        if (name := peek_task_name(payload)) is not None:
            self._check(name, queue)

    def _check(self, name: str, queue: str) -> None:
        due_at = self._due_at()
        if due_at.get((name, queue), 0) > SYSTEM_CLOCK.monotonic():
            return
        limit = None
        # Without a worker id or a TTL, `declare` only reads. The reply's `location` is the queue on which the task may
        # be enqueued by name, or empty if there is none.
        with suppress(EchoMQError):
            (limit,) = self._runner.run(declare(self._namespace, [declare_limited_task(name)]))
        if limit is not None and limit.location != queue:
            hint = f"Use the queue {limit.location!r}." if limit.location else BY_NAME_HINT
            raise InvalidTaskError(name, f"enqueueing it by name would bypass its `limit` or `unique`. {hint}")
        due_at[name, queue] = SYSTEM_CLOCK.monotonic() + _RECHECK_S
