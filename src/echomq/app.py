"""The application object: where the server is, and who talks to it.

This is the one place that puts the parts together: the address (given, from the environment, or the embedded server),
one asyncio client, one blocking client, and the node number that ids are minted with. Nothing connects before the first
use, and no background thread is started.
"""

import contextlib
import inspect
import os
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack, cast

from echomq._utils.aio import BlockingCallGuard, run_in_thread
from echomq._utils.clock import Clock
from echomq._utils.locks import ForkSafeLock
from echomq._utils.validation import Duration, check_number
from echomq.client._async.jobs import AsyncJobs
from echomq.client._async.lanes import AsyncLanes
from echomq.client._async.producer import AsyncProducer
from echomq.client._async.schedules import AsyncSchedules
from echomq.client._async.status import AsyncStatusReader
from echomq.client._sync.jobs import SyncJobs
from echomq.client._sync.lanes import SyncLanes
from echomq.client._sync.producer import SyncProducer
from echomq.client._sync.schedules import SyncSchedules
from echomq.client._sync.status import SyncStatusReader
from echomq.client.backend import JobFollower, TaskSender
from echomq.client.connections import (
    AioClients,
    AsyncConnectionManager,
    BlockingClients,
    ServerAddress,
    SyncConnectionManager,
    replacing,
)
from echomq.client.node_lease import NodeIdLease
from echomq.client.results import AioResults, BlockingResults
from echomq.client.server_clock import ServerClock
from echomq.client.session import ScopeCounter
from echomq.connector.address import parse_address
from echomq.connector.aio.long_poll import LongPollConnection
from echomq.connector.aio.pubsub import AioSubscription
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import EchoMQError, InvalidOptionError
from echomq.protocol.keys import QueueKeys, check_queue
from echomq.protocol.limits import MAX_PAYLOAD_BYTES
from echomq.protocol.records import ScheduleRegistered
from echomq.protocol.timing import DEFAULT_MISFIRE_POLICY, DstFoldPolicy, DstGapPolicy, MisfirePolicy
from echomq.protocol.transitions.claim import TAKE
from echomq.tasks import (
    Message,
    Middleware,
    PeriodicRegistry,
    ScheduleDecorator,
    ScheduleOptions,
    TaskDecorator,
    TaskRegistry,
    TriggerOptions,
)
from echomq.tasks.middleware import check_middleware
from echomq.tasks.periodic import build_schedule, build_trigger

__all__ = ["EchoMQ", "Lifespan", "connect", "connect_blocking"]

Lifespan = Callable[[], AbstractAsyncContextManager[object]]
"""What a worker enters before it begins: see `EchoMQ.lifespan`."""

L = TypeVar("L", bound=Callable[[], AbstractAsyncContextManager[object] | AsyncIterator[object]])

URL_VARIABLE = "ECHOMQ_URL"


class EchoMQ:
    """A deployment of echomq, as one program sees it.

    Without an address it uses `ECHOMQ_URL`, and without that a private, persistent server that it starts by itself and
    shares with the user's other programs (`docs/embedded.md`). Use it as a context manager: ``async with`` in asyncio,
    ``with`` in plain code. Both faces may be used side by side:

        async with EchoMQ() as app:
            await app.jobs("mail").enqueue(b"...")

        with EchoMQ() as app:
            app.blocking_jobs("mail").enqueue(b"...")

    Functions become tasks by `task`, which can be declared before anything connects:

        @app.task(queue="mail")
        async def welcome(user_id: int) -> None: ...

        await welcome.enqueue(42)                   # in plain code: welcome.enqueue_sync(42)

    One `EchoMQ` may be used from several threads and event loops; each loop gets a connection of its own, which is
    closed when the loop ends as `asyncio.run` ends it. Blocks may stand in each other, and beside each other in
    several threads: the last one that ends closes. After it calls raise `ClosedError`; entering it again opens it again.

    `url` is an address such as ``valkey://user:password@host:6379/0``, ``valkeys://…`` (TLS) or ``unix:///path``;
    `connection` are the connection's other settings; `node` is a node number of your own, 0..1023, instead of a leased
    one (see `echomq.protocol.ids` for what that risks); `max_payload_bytes` is the limit of one payload; `home` is the embedded
    server's directory, instead of `ECHOMQ_HOME`. `queue` is where the jobs of tasks wait that name no queue themselves:
    give each of several programs that share a server one of its own, or they run each other's jobs.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        queue: str = "default",
        connection: ConnectionOptions | None = None,
        node_id: int | None = None,
        max_payload_bytes: int = MAX_PAYLOAD_BYTES,
        home: Path | None = None,
        environ: Mapping[str, str] = os.environ,
    ) -> None:
        settings = connection or ConnectionOptions()
        if url is not None and settings.url is not None:
            raise InvalidOptionError("url", "given twice", "one address: as `url`, or in `connection`")
        address = _address_of(url, settings, environ)
        self._address = ServerAddress(address, home=home, environ=environ)
        self._max_payload_bytes = check_number("max_payload_bytes", max_payload_bytes, minimum=1)
        self._nodes = NodeIdLease(node_id=node_id)
        self._aio = AsyncConnectionManager(self._address, settings)
        self._blocking = SyncConnectionManager(self._address, settings)
        self._server_clock = ServerClock(self._aio, self._blocking)
        self._results = AioResults(self._aio), BlockingResults(self._blocking)
        self._is_replaced = False
        self._is_closed = False
        self._opening = ForkSafeLock()
        self._blocks = ScopeCounter()
        self._registry = TaskRegistry()
        self._lifespans: list[Lifespan] = []
        self._middleware: list[Middleware] = []
        self._task = TaskDecorator(self._registry, self._new_sender(), {"queue": check_queue(queue)})
        self._periodic_registry = PeriodicRegistry()

    @property
    def task(self) -> TaskDecorator:
        """What makes a function a task of this application: ``@app.task``, or with options ``@app.task(queue="mail")``.

        See `echomq.tasks.TaskOptions` for the options, and `echomq.tasks.Task` for what is made.
        """
        return self._task

    def cron(
        self,
        expression: str,
        *,
        tz: str = "UTC",
        dst_gap: DstGapPolicy = DstGapPolicy.CRON,
        dst_fold: DstFoldPolicy = DstFoldPolicy.CRON,
        **options: Unpack[ScheduleOptions],
    ) -> ScheduleDecorator:
        """Have a task run at the times that a cron text names on the clock of `tz`: put it above ``@app.task``.

            @app.cron("30 2 * * *", tz="Europe/Berlin")
            @app.task(queue="mail")
            async def nightly() -> None: ...

        Workers register the schedule when they start. See `Cron` for the text, for `dst_gap` and for `dst_fold`, and
        `ScheduleOptions` for the options. Raises `InvalidOptionError`.
        """
        timing = build_trigger(cron=expression, tz=tz, dst_gap=dst_gap, dst_fold=dst_fold)
        return ScheduleDecorator(self._periodic_registry, self._task, timing, options)

    def every(
        self, period: Duration, *, offset: Duration | None = None, **options: Unpack[ScheduleOptions]
    ) -> ScheduleDecorator:
        """Have a task run once a period, in seconds or as a timedelta: put it above ``@app.task``.

        The first run is a period after a worker has registered it; with `offset` the runs lie whole periods from so
        long after a full hour of UTC. Else as `cron`.
        """
        return ScheduleDecorator(
            self._periodic_registry, self._task, build_trigger(every=period, offset=offset), options
        )

    async def schedule(
        self,
        name: str,
        message: Message[Any],
        *,
        misfire: MisfirePolicy = DEFAULT_MISFIRE_POLICY,
        overlaps: bool = True,
        **timing: Unpack[TriggerOptions],
    ) -> ScheduleRegistered:
        """Register a schedule at run time, or change the one of this name. Its jobs are as the message says.

            await app.schedule("digest-of-42", digest.message(42), every=3600)
            await app.schedule("report", report.message("eu"), cron="0 8 * * MON", tz="Europe/Berlin")

        It belongs to the task's queue: ``app.schedules("mail")`` looks after it by its name. Raises `InvalidNameError` and
        `InvalidOptionError`, and what `AsyncSchedules.register` raises.
        """
        new = build_schedule(name, message, build_trigger(**timing), misfire=misfire, overlaps=overlaps)
        answers = await self.schedules(message.definition.queue).register_many([new])
        return answers[0]

    def schedule_sync(
        self,
        name: str,
        message: Message[Any],
        *,
        misfire: MisfirePolicy = DEFAULT_MISFIRE_POLICY,
        overlaps: bool = True,
        **timing: Unpack[TriggerOptions],
    ) -> ScheduleRegistered:
        """As `schedule`, for plain code."""
        new = build_schedule(name, message, build_trigger(**timing), misfire=misfire, overlaps=overlaps)
        return self.schedules_sync(message.definition.queue).register_many([new])[0]

    @property
    def server(self) -> str:
        """Which server this is, for a person: its address without the password, or the home of the embedded one."""
        return "the server of a test" if self._is_replaced else str(self._address)

    @property
    def periodic_registry(self) -> PeriodicRegistry:
        """The schedules that the code declares, as a worker registers them."""
        return self._periodic_registry

    @property
    def registry(self) -> TaskRegistry:
        """The tasks of this application by name, as a worker reads them."""
        return self._registry

    @property
    def server_clock(self) -> ServerClock:
        """The time on the server's clock, asked for once a minute."""
        return self._server_clock

    def lifespan(self, function: L) -> L:
        """Have workers enter this before they begin, and leave it when their tasks have ended.

        `function` is an asynchronous generator function that yields once, or returns an asynchronous context manager.
        What it gives is there for tasks by its type: ``ctx.get(Pool)``, or a parameter hinted with
        ``Annotated[Pool, Depends(Pool)]``. May be used several times; the first is entered first and left last. Raises
        `InvalidOptionError` for a function that is neither.

            @app.lifespan
            async def database() -> AsyncIterator[Pool]:
                async with connect() as pool:
                    yield pool
        """
        if inspect.isgeneratorfunction(function) or inspect.iscoroutinefunction(function) or not callable(function):
            raise InvalidOptionError("lifespan", function, "an `async def` that yields once")
        is_generator = inspect.isasyncgenfunction(function)
        self._lifespans.append(
            asynccontextmanager(cast("Any", function)) if is_generator else cast("Lifespan", function)
        )
        return function

    def add_middleware(self, middleware: Middleware) -> None:
        """Have workers call these hooks around each run of a task. What was added first is outermost.

        Raises `InvalidOptionError` for what is no `Middleware`, or has a hook that cannot be called as one.
        """
        self._middleware.append(check_middleware(middleware))

    @property
    def lifespans(self) -> tuple[Lifespan, ...]:
        """What workers enter, in this order."""
        return tuple(self._lifespans)

    @property
    def middleware(self) -> tuple[Middleware, ...]:
        """Whose hooks workers call, the outermost first."""
        return tuple(self._middleware)

    def jobs(self, queue: str) -> AsyncJobs:
        """Return the jobs of a queue for asyncio. Sends nothing. Raises `InvalidNameError`."""
        return AsyncJobs(queue, self._aio, self._nodes, max_payload_bytes=self._max_payload_bytes)

    def jobs_sync(self, queue: str) -> SyncJobs:
        """Return the jobs of a queue for plain code; safe to use from several threads. Raises `InvalidNameError`."""
        return SyncJobs(queue, self._blocking, self._nodes, max_payload_bytes=self._max_payload_bytes)

    def lanes(self, queue: str) -> AsyncLanes:
        """Return the lanes of a queue for asyncio. Sends nothing. Raises `InvalidNameError`."""
        return AsyncLanes(queue, self._aio)

    def lanes_sync(self, queue: str) -> SyncLanes:
        """Return the lanes of a queue for plain code; safe to use from several threads. Raises `InvalidNameError`."""
        return SyncLanes(queue, self._blocking)

    def schedules(self, queue: str) -> AsyncSchedules:
        """Return the schedules of a queue for asyncio. Sends nothing. Raises `InvalidNameError`."""
        return AsyncSchedules(self.jobs(queue), self._aio, self._nodes, max_payload_bytes=self._max_payload_bytes)

    def schedules_sync(self, queue: str) -> SyncSchedules:
        """Return the schedules of a queue for plain code; safe to use from several threads. Raises `InvalidNameError`."""
        return SyncSchedules(
            self.jobs_sync(queue), self._blocking, self._nodes, max_payload_bytes=self._max_payload_bytes
        )

    def new_blocking_client(self) -> SyncConnector:
        """Return a further blocking client with a connection of its own, for a thread of yours. Close it yourself."""
        return self._blocking.create_connector()

    async def new_parking(self, queue: str) -> LongPollConnection:
        """Return what waits for wake-ups of a queue, over a connection of its own. Close it yourself."""
        return await self._aio.parking(QueueKeys(queue).wake)

    async def new_cancels(self, queues: Iterable[str]) -> AioSubscription:
        """Return what hears who wishes that running jobs of these queues end, over a connection of its own.

        Enter it, and close it yourself. Raises `InvalidNameError`.
        """
        return await self._aio.subscription(*[QueueKeys(queue).cancels for queue in queues])

    def way(self) -> str | None:
        """Return by what asks for work go in the running loop now: ``the module (version 1)`` or ``scripts``.

        None while there is no connection. It is for logs: what a program sees of it is its speed.
        """
        return self._aio.way(TAKE)

    async def open(self) -> Self:
        """Connect for asyncio now instead of at the first call. Raises what connecting can raise.

        Opens again what was closed, as entering it does.
        """
        self._reopen()
        await self._aio.open()
        return self

    def open_sync(self) -> Self:
        """Connect for plain code now instead of at the first call. Raises what connecting can raise.

        Opens again what was closed, as entering it does.
        """
        self._reopen()
        self._blocking.open()
        return self

    def held(self) -> AbstractContextManager[None]:
        """Have no other block close it while this one lasts, whose own end does not either: for workers."""
        return self._blocks.held()

    async def aclose(self) -> None:
        """Return the node number, let calls in flight end, and close everything, for all. Safe to repeat."""
        self._blocks.forget()
        await self._aclose()

    async def _aclose(self) -> None:
        if self._is_replaced:
            return
        try:
            await self._return_node()
            await self._aio.close()
        finally:
            # What is half closed cannot be opened again, and a thread that is left behind would close the next block.
            await run_in_thread(self._close_shared, defer_cancel=True)

    async def _return_node(self) -> None:
        returning = self._nodes.release()
        if returning is not None:
            with contextlib.suppress(EchoMQError):  # the number lapses by itself
                if self._aio.is_open:
                    await self._aio.run(returning)
                else:
                    await run_in_thread(partial(self._blocking.run, returning))

    def close(self) -> None:
        """Return the node number and close everything, for all. For plain code; else use `aclose`. Safe to repeat."""
        self._blocks.forget()
        self._close()

    def _close(self) -> None:
        if self._is_replaced:
            return
        returning = self._nodes.release()
        if returning is not None:
            with contextlib.suppress(EchoMQError):
                self._blocking.run(returning)
        self._close_shared()

    @contextlib.contextmanager
    def replaced(self, aio: AioClients, blocking: BlockingClients, clock: Clock) -> Iterator[None]:
        """Have this object, and all that was made with it, use another server in the block, whose clock is given.

        For `echomq.testing`: a program's tests use the object that its modules declare their tasks on. What is open
        stays so, and serves again afterwards. Closing it has no effect in the block, since a program may well do that
        for each test, and could not use it in the next one. Meanwhile others of the process raise `NotUnderTestError`.
        """
        before, self._is_replaced = self._is_replaced, True
        try:
            with (
                replacing(),
                self._aio.replaced(aio),
                self._blocking.replaced(blocking),
                self._nodes.replaced(clock),
                self._server_clock.replaced(clock),
                self._results[0].replaced(),
                self._results[1].replaced(),
            ):
                yield
        finally:
            self._is_replaced = before

    def _new_sender(self) -> TaskSender:
        most, clock, guard = self._max_payload_bytes, self._server_clock, BlockingCallGuard()
        follower = JobFollower(
            self.jobs,
            self.jobs_sync,
            self._results,
            (
                AsyncStatusReader(
                    self.jobs, self.lanes, self._aio.count_subscribers, clock.now_ms, lambda: self.server
                ),
                SyncStatusReader(
                    self.jobs_sync,
                    self.lanes_sync,
                    self._blocking.count_subscribers,
                    clock.now_ms_sync,
                    lambda: self.server,
                ),
            ),
            guard,
        )
        return TaskSender(
            AsyncProducer(self.jobs, self._aio, clock.now_ms, follower, max_payload_bytes=most),
            SyncProducer(self.jobs_sync, self._blocking, clock.now_ms_sync, follower, max_payload_bytes=most),
            follower,
            guard,
        )

    def _close_shared(self) -> None:
        self._aio.refuse()
        self._results[1].close()
        self._blocking.close()
        self._address.close()
        self._is_closed = True

    def _reopen(self) -> None:
        """Let all parts be used again after a close that has ended: those of others who close it now stay closed."""
        with self._opening:
            if self._is_closed and not self._is_replaced:
                self._is_closed = False
                self._address.reopen()
                self._aio.reopen()
                self._blocking.reopen()
                for results in self._results:
                    results.reopen()

    async def __aenter__(self) -> Self:
        await self._blocks.enter_aio()
        try:
            return await self.open()
        except BaseException:
            await self._leave_aio()
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._leave_aio()

    async def _leave_aio(self) -> None:
        with self._blocks.leaving() as is_last:
            if is_last:
                await self._aclose()

    def __enter__(self) -> Self:
        try:
            self._blocks.enter()
            return self.open_sync()
        except BaseException:
            self._leave()
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._leave()

    def _leave(self) -> None:
        with self._blocks.leaving() as is_last:
            if is_last:
                self._close()


async def connect(url: str | None = None, *, connection: ConnectionOptions | None = None) -> EchoMQ:
    """Return an `EchoMQ` that is connected for asyncio. Close it with `aclose`, or use `async with EchoMQ(...)`."""
    app = EchoMQ(url, connection=connection)
    try:
        return await app.open()  # and no block of its own: the caller may enter it
    except BaseException:
        await app.aclose()
        raise


def connect_blocking(url: str | None = None, *, connection: ConnectionOptions | None = None) -> EchoMQ:
    """Return an `EchoMQ` that is connected for plain code. Close it with `close`, or use `with EchoMQ(...)`."""
    app = EchoMQ(url, connection=connection)
    try:
        return app.open_sync()
    except BaseException:
        app.close()
        raise


def _address_of(url: str | None, settings: ConnectionOptions, environ: Mapping[str, str]) -> str | None:
    """Return the address to use, None: of the embedded server. Raises `InvalidOptionError`, which says who gave it."""
    given = next((each for each in (url, settings.url) if each is not None), None)
    address = given if given is not None else environ.get(URL_VARIABLE) or None
    if address is None:
        return None
    try:
        parse_address(address)
    except InvalidOptionError as error:
        if given is None and error.name == "url":
            raise InvalidOptionError(URL_VARIABLE, error.value, error.expected) from None
        raise
    return address
