"""Every way to enqueue a job, and the callers that wait for results."""

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any
from uuid import uuid4

import sqlalchemy as sa
from sqlalchemy.orm import Session

from echomq import JobHandle, Task, errors
from echomq._utils.errors import OutOfMemoryError
from echomq._utils.event_loop import run_in_thread
from echomq.contrib.sqlalchemy import outbox_table
from echomq.workflows import Workflow, WorkflowHandle, chain, group
from tests.simulator.application import Behavior, Release, is_refusal, schedule_options, task_arguments, to_arguments
from tests.simulator.history import Enqueue, Read, Wait
from tests.simulator.moves import handle_of_copy
from tests.simulator.output import follow
from tests.simulator.plan import MAIN, SIGNAL, Call, Event, mark, unmark
from tests.simulator.world.kernel import EPOCH

_Fetch = Callable[[], Awaitable[object]]

SHAPES: dict[str, Callable[[list[Workflow[Any]], Workflow[Any]], Workflow[Any]]] = {
    "chain": lambda first, last: chain(*first, last),
    "group": lambda first, last: group(*first, last),
    "chord": lambda first, last: chain(group(first), last),
    "optional": lambda first, last: chain(chain(first).optional(), last),
    "always": lambda first, last: chain(first).always(last),
    "on_error": lambda first, last: chain(first).on_error(last),
}
ROUTES = ("enqueue", "enqueue_sync", "enqueue_many", "task_by_name", "outbox", "schedule", *SHAPES)


class Database:
    """An SQLite database in memory, with the outbox table."""

    def __init__(self) -> None:
        connect = partial(sqlite3.connect, f"file:{uuid4()}?mode=memory&cache=shared", uri=True)
        self._connection = connect()  # The data lasts while a connection is open.
        self.engine = sa.create_engine("sqlite://", creator=connect, poolclass=sa.QueuePool, max_overflow=-1)
        self._table = outbox_table(sa.MetaData())
        self._table.create(self.engine)

    def has_rows(self) -> bool:
        return self._connection.execute(f"SELECT 1 FROM {self._table.name}").fetchall() != []


class Producer:
    """Enqueues with the current `release`, or by name from an application that has no tasks."""

    def __init__(self, behavior: Behavior, release: Release, database: Database | None) -> None:
        self.release = release
        self.workflow_ids: dict[int, str] = {}
        self.waiters: list[asyncio.Task[None]] = []
        self._kernel = behavior.kernel
        self._history = behavior.history
        self._other_app = Release(behavior, {}).app
        self._database = database

    async def enqueue(self, event: Event) -> None:
        release = self.release
        records = [
            self._history.add(
                Enqueue(start=self._kernel.now, call=call, route=event.do, declared=release.declared[call.task])
            )
            for call in event.calls
        ]
        try:
            tasks = [await self._configure(release, call, event.do) for call in event.calls]
            await self._send(event, tasks, records)
        except errors.PartialEnqueueError as error:
            for record, handle in zip(records, error.results, strict=True):
                if handle is None:
                    self._record_error(record, error.cause)
                else:
                    self._record_handle(record, handle)
        except errors.EchoMQError as error:
            for record in records:
                self._record_error(record, error)
        for record in records:
            record.end = self._kernel.now

    async def _configure(self, release: Release, call: Call, route: str) -> Task[..., Any]:
        if call.task not in release.tasks:
            raise errors.ValidationError("The definition of the task was refused")
        declared, task = release.declared[call.task], release.tasks[call.task]
        if route == "task_by_name":
            task = self._other_app.task_by_name(call.task, queue=declared.get("queue", MAIN))
        options = to_arguments(call.options, is_batch="max_size" in declared)
        if "at" in options:
            options["at"] = datetime.fromtimestamp(EPOCH + self._kernel.now + options["at"], UTC)
        if "job_id" in options:
            options["job_id"] = await release.app.ajobs(MAIN).mint()
        return task.options(**options)

    async def _send(self, event: Event, tasks: list[Task[..., Any]], records: list[Enqueue]) -> None:
        calls = [
            (task, task_arguments(record.call, record.declared)) for task, record in zip(tasks, records, strict=True)
        ]
        task, arguments = calls[0]
        if event.do in SHAPES:
            await self._submit(event, [task.node(*arguments) for task, arguments in calls], records)
            return
        if event.do == "schedule":
            options = schedule_options(event)
            await self.release.app.aschedule(f"s{records[0].call.number}", task.message(*arguments), **options)
            records[0].outcome = "accepted"
            return
        if event.do == "outbox":
            handles = await run_in_thread(partial(self._commit, calls, rolls_back="rollback" in event.options))
        elif event.do == "enqueue_sync":
            handles = [await run_in_thread(partial(task.enqueue, *arguments))]
        elif event.do != "enqueue_many" and len(calls) == 1:
            handles = [await task.aenqueue(*arguments)]
        elif all(call.options == event.calls[0].options for call in event.calls):
            handles = await task.aenqueue_many([arguments for _, arguments in calls])
        else:
            handles = await task.aenqueue_many([task.message(*arguments) for task, arguments in calls])
        for record, handle in zip(records, handles, strict=True):
            if "rollback" in event.options:
                record.outcome = "unsent"
            else:
                self._record_handle(record, handle)

    def _commit(self, calls: list[tuple[Task[..., Any], tuple[Any, ...]]], *, rolls_back: bool) -> list[JobHandle[Any]]:
        assert self._database is not None
        with Session(self._database.engine) as session, session.begin() as transaction:
            handles = [task.enqueue(*arguments) for task, arguments in calls]
            if rolls_back:
                transaction.rollback()
        return handles

    def change_in_transaction(self, event: Event, job_id: str) -> None:
        assert self._database is not None
        job = self.release.tasks["a"].handle(job_id)
        with Session(self._database.engine) as session:
            if event.do == "jobs.cancel":
                job.cancel(on_commit=session)
            else:
                job.signal(SIGNAL, mark(event.options.get("value", 1)), on_commit=session)
            getattr(session, event.options["transaction"])()

    async def _submit(self, event: Event, nodes: list[Workflow[Any]], records: list[Enqueue]) -> None:
        *first, last = nodes
        workflow = SHAPES[event.do](first, last) if first else last
        handle = await workflow.aenqueue(**event.options)
        for record in records:
            record.outcome = "accepted"
            self.workflow_ids[record.call.number] = str(handle.workflow_id)
        self._start_waiting(records[0], handle)

    def _record_handle(self, record: Enqueue, handle: JobHandle[Any]) -> None:
        record.job_id = str(handle.job_id)
        record.outcome = "accepted" if handle.is_new else "duplicate"
        if record.call.waits:
            self._start_waiting(record, self.release.app.handle(record.job_id) if record.call.by_id else handle)
        if record.call.reader:
            read = self._history.add(Read(start=self._kernel.now, job_id=record.job_id, kind=record.call.reader))
            self.waiters.append(asyncio.create_task(follow(handle, read, self._kernel)))

    def _record_error(self, record: Enqueue, error: errors.EchoMQError) -> None:
        record.error = f"{type(error).__name__}: {error}"
        if isinstance(error, errors.ValidationError):
            record.outcome = "refused"
        elif isinstance(error, errors.QueueFullError):
            record.outcome = "full"
        elif isinstance(error, errors.ConnectionFailedError | errors.DurabilityError | OutOfMemoryError):
            record.outcome = "unsent"
        elif not isinstance(error, errors.OutcomeUnknownError):
            if not is_refusal(error):
                raise error
            record.outcome = "unsent"

    def _start_waiting(self, record: Enqueue, handle: JobHandle[Any] | WorkflowHandle[Any]) -> None:
        wait = self._history.add(Wait(start=self._kernel.now, number=record.call.number, job_id=record.job_id))

        async def fetch() -> object:
            nonlocal handle
            while True:
                try:
                    return await (run_in_thread(handle.result) if record.route == "enqueue_sync" else handle.aresult())
                except errors.ResultNotFoundError as error:
                    if not isinstance(handle, JobHandle):
                        raise
                    copy = handle_of_copy(handle, error)
                    handle = self.release.app.handle(copy.job_id) if record.call.by_id else copy

        self.waiters.append(asyncio.create_task(self._wait(wait, fetch)))

    async def _wait(self, wait: Wait, fetch: _Fetch, *, is_late: bool = False) -> None:
        try:
            wait.value, wait.answer = unmark(await _result(fetch)), "result"
        except errors.WorkflowFailedError as error:
            wait.value, wait.answer = error.job_id, "failed"
        except errors.JobFailedError:
            wait.answer = "failed"
        except errors.JobCancelledError:
            wait.answer = "cancelled"
        except errors.ResultNotFoundError, errors.WorkflowNotFoundError:
            wait.answer = "gone"
        except errors.EchoMQError as error:
            wait.value, wait.answer = repr(error), "error"
        wait.end = self._kernel.now
        if wait.answer == "result" and wait.job_id and not is_late:  # A later caller depends on the stored result.
            late = self._history.add(Wait(start=wait.end, number=wait.number, job_id=wait.job_id))
            await self._wait(late, fetch, is_late=True)


async def _result(fetch: _Fetch) -> object:
    """Every method of a handle is documented to raise connection errors, after which a caller tries again."""
    while True:
        with suppress(errors.ConnectionFailedError, errors.OutcomeUnknownError):
            return await fetch()
        await asyncio.sleep(0.5)
