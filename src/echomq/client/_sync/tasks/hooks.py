# Generated from client/_async/tasks/hooks.py by tools/generate_sync.py. Do not edit.
"""Run the `on_enqueue` and `around_send` hooks for the jobs that are sent."""

from collections.abc import Callable, Sequence
from contextvars import copy_context
from typing import Any, TypeVar

from echomq.client._sync.queue.jobs import Jobs
from echomq.client._sync.tasks.producer import SyncProducer, shard_of
from echomq.protocol.sizes import check_sizes
from echomq.tasks import HandleBackend, JobHandle, Message, ResolvedOptions, TaskDefinition
from echomq.tasks.handle import DeferredHandle
from echomq.tasks.middleware import Deferral, MiddlewareStack

__all__ = ["SyncHookedProducer"]

R = TypeVar("R")


class SyncHookedProducer:
    """Wraps a producer for applications that have enqueue hooks. `send_deferred` must bypass `on_enqueue`."""

    def __init__(
        self,
        producer: SyncProducer,
        middleware: MiddlewareStack,
        get_jobs: Callable[[str], Jobs],
        backend: HandleBackend,
        send_deferred: Callable[[Sequence[Message[Any]]], list[JobHandle[Any]]],
        *,
        apply_deferral: Callable[[Deferral, Callable[[], None]], None],
        max_payload_bytes: int,
    ) -> None:
        self._producer = producer
        self._middleware = middleware
        self._get_jobs = get_jobs
        self._backend = backend
        self._send_deferred = send_deferred
        self._apply_deferral = apply_deferral
        self._max_payload_bytes = max_payload_bytes

    def enqueue(self, message: Message[R]) -> JobHandle[R]:
        """Enqueue or defer one job."""
        messages, deferral = self._middleware.run_enqueue_hooks([message])
        if deferral is not None:
            return (self._defer(messages, deferral))[0]
        return self.send(messages[0])

    def enqueue_many(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        """Enqueue or defer several jobs."""
        messages, deferral = self._middleware.run_enqueue_hooks(messages)
        if deferral is not None:
            return self._defer(messages, deferral)
        return self.send_many(messages)

    def enqueue_uniform(
        self, definition: TaskDefinition, arguments: Sequence[bytes], options: ResolvedOptions
    ) -> list[JobHandle[Any]]:
        """Enqueue or defer jobs that differ only in their arguments, using the fast path if no hook changes them."""
        messages, deferral = self._middleware.run_enqueue_hooks(
            [Message[Any](definition, encoded, options) for encoded in arguments]
        )
        if deferral is not None:
            return self._defer(messages, deferral)
        with self._middleware.run_send_hooks(messages) as (final, job_ids):
            if all(message.options is options for message in final):
                handles = self._producer.enqueue_uniform(definition, arguments, options)
            else:
                handles = self._producer.enqueue_many(final)
            job_ids += [handle.job_id for handle in handles]
        return handles

    def send(self, message: Message[R]) -> JobHandle[R]:
        """Send a job that has been through `on_enqueue`."""
        with self._middleware.run_send_hooks([message]) as (final, job_ids):
            handle = self._producer.enqueue(final[0])
            job_ids.append(handle.job_id)
        return handle

    def send_many(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        """Send jobs that have been through `on_enqueue`."""
        with self._middleware.run_send_hooks(messages) as (final, job_ids):
            handles = self._producer.enqueue_many(final)
            job_ids += [handle.job_id for handle in handles]
        return handles

    def _defer(self, messages: Sequence[Message[R]], deferral: Deferral) -> list[JobHandle[R]]:
        """Do everything that can fail before the send, then give the hook a function that sends the jobs."""
        check_sizes("payload", [message.payload() for message in messages], self._max_payload_bytes)
        jobs = self._get_jobs(messages[0].definition.queue)
        minted = iter(jobs.mint_many(sum(message.options.job_id is None for message in messages)))
        ids = [message.options.job_id or next(minted) for message in messages]
        handles: list[DeferredHandle[R]] = []
        for message, job_id in zip(messages, ids, strict=True):
            client, job = self._get_jobs(message.definition.queue), message.to_job(job_id, b"")
            client.keys_for(job_id, job.lane, job.unique)  # Checks the shard count.
            expected = JobHandle[R](
                job_id, message.definition, backend=self._backend, shard=shard_of(client, job, job_id)
            )
            handles.append(DeferredHandle.expecting(expected))
        is_first_try, is_sent = True, False

        def send() -> None:
            nonlocal is_first_try, is_sent
            if is_sent:
                return
            # After a failed try, an existing id is probably our own job.
            may_collide, is_first_try = is_first_try, False
            with_ids = [
                message.with_options(job_id=job_id, is_id_minted=may_collide and message.options.job_id is None)
                for message, job_id in zip(messages, ids, strict=True)
            ]
            for handle, sent in zip(handles, self._send_deferred(with_ids), strict=True):
                if sent.job_id != handle.job_id:
                    handle.resolve(sent)
            is_sent = True

        context = copy_context()  # By the time of the send, the caller may have left its span or request.
        self._apply_deferral(deferral, lambda: context.copy().run(send))
        return [*handles]
