"""The application object, `EchoMQ`, on which users define their tasks and from which they get clients.

`EchoMQ` holds the public API. What only echomq itself needs is in `AppState`, which `state_of(app)` returns. All I/O is
done by the *backend*, which holds the connections and the clients.

Many processes import task modules without ever contacting the server. The backend, and with it asyncio and the network
code, is therefore only imported on first use. A synchronous enqueue imports just a part of it, the *enqueue backend*
(see `wiring/enqueue.py`).
"""

from __future__ import annotations

import inspect
import os
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager
from copy import copy
from dataclasses import replace
from datetime import tzinfo
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self, Unpack, cast, overload

from msgspec import Struct

# With these loaded, a later `from echomq import Retry` reads no file, which is safe during a deployment or a fork.
import echomq.engine.tasks.states
import echomq.tasks  # noqa: F401
from echomq._stopping.blocking import blocking
from echomq._utils.declaration import Declaration
from echomq._utils.lazy import import_before_fork
from echomq._utils.locks import ForkSafeLock
from echomq._utils.text import AttributeHint
from echomq._utils.validation import (
    Duration,
    RecordingEnviron,
    check_number,
    check_type,
    check_unchanged,
    read_flag,
    to_ms,
)
from echomq.connector.address import select_url
from echomq.connector.credentials import CredentialsCallback, select_callback
from echomq.connector.options import (
    DEFAULT_URL,
    ConnectionOptions,
    Durability,
    DurabilityLevel,
    select_durability,
    select_version,
)
from echomq.engine.tasks.definition import TaskDefaults
from echomq.engine.tasks.lifespans import DeclaredLifespan
from echomq.engine.tasks.message import Message
from echomq.engine.tasks.middleware import Middleware
from echomq.engine.tasks.registry import TaskRegistry, check_import_path
from echomq.errors import InvalidOptionError
from echomq.features.history.policy import OTHER_QUEUES, RetentionOptions, check_policies
from echomq.features.limits.options import DeclaredLimits, LaneLimitOptions, LimitOptions
from echomq.features.schedules.decorators import (
    PeriodicRegistry,
    ScheduleDecorator,
    ScheduleOptions,
    TriggerOptions,
    build_schedule,
    build_trigger,
)
from echomq.features.task_api.decorator import BatchTaskDecorator, TaskDecorator
from echomq.features.task_api.registry import MutableTaskRegistry
from echomq.features.task_api.task import Task, TaskBackend
from echomq.features.transactions.selection import TransactionalStack
from echomq.protocol import Deferred, NewSchedule
from echomq.protocol.ids import JobId
from echomq.protocol.keys import MAX_SHARDS, QueueKeys, check_namespace, check_queue
from echomq.protocol.retention.records import RetentionPolicy
from echomq.protocol.schedules.records import ScheduleRegistered
from echomq.protocol.sizes import MAX_PAYLOAD_BYTES
from echomq.protocol.timing.misfire import DEFAULT_MISFIRE_POLICY, MisfirePolicy
from echomq.protocol.timing.triggers import DstFoldPolicy, DstGapPolicy, Trigger
from echomq.serialization.encryption import Keyring
from echomq.serialization.secrets import check_registered_class

if TYPE_CHECKING:
    from echomq.engine.session.session import Session
    from echomq.engine.tasks.handle import JobHandle
    from echomq.features.admin.bulk.aio import AsyncBulk
    from echomq.features.admin.bulk.sync import Bulk
    from echomq.features.admin.inspection.inspector_aio import AsyncInspector
    from echomq.features.admin.inspection.inspector_sync import Inspector
    from echomq.features.admin.shared_state_aio import AsyncSharedState
    from echomq.features.admin.shared_state_sync import SharedState
    from echomq.features.admin.workers.control_aio import AsyncWorkers
    from echomq.features.admin.workers.control_sync import Workers
    from echomq.features.audit.aio import AsyncAuditLog
    from echomq.features.audit.sync import AuditLog
    from echomq.features.events.subscription import AsyncSubscription, EventGap, Subscription
    from echomq.features.history.lookup_aio import AsyncHistory
    from echomq.features.history.lookup_sync import History
    from echomq.features.queue_clients.jobs_aio import AsyncJobs
    from echomq.features.queue_clients.jobs_sync import Jobs
    from echomq.features.queue_clients.lanes_aio import AsyncLanes
    from echomq.features.queue_clients.lanes_sync import Lanes
    from echomq.features.schedules.aio import AsyncSchedules
    from echomq.features.schedules.sync import Schedules
    from echomq.features.workflows.handle import WorkflowHandle
    from echomq.features.workflows.queue_aio import AsyncWorkflows
    from echomq.features.workflows.queue_sync import Workflows
    from echomq.wiring.backend import ClientBackend
    from echomq.wiring.enqueue import EnqueueBackend


_Manager = AbstractAsyncContextManager[object] | AbstractContextManager[object]


import_before_fork("echomq.wiring.backend")


class _Settings(Struct, frozen=True):
    """The arguments of `EchoMQ` that default to environment variables, with those defaults applied."""

    options: ConnectionOptions  # Its URL is None for the embedded server.
    is_fallback: bool  # Whether the embedded server is used without the user having asked for it.
    namespace: str | None
    durability: Durability
    publishes_events: bool
    keyring: Keyring


class _LazySettings:
    """Reads the environment when a setting is first needed, so that `load_dotenv()` can follow `EchoMQ()`.

    A setting can be needed long before the first connection, as with `print(app.server)` at import. A variable that
    changes between that read and the first connection is an error, because its old value is already in use.
    """

    def __init__(self, read: Callable[[Mapping[str, str]], _Settings], environ: Mapping[str, str]) -> None:
        self._read = read
        self._environ = environ
        self._settings: _Settings | None = None
        self._variables: Mapping[str, str | None] = {}
        self._is_in_use = False
        self._lock = ForkSafeLock()

    def get(self) -> _Settings:
        """Return the settings, which are final from now on. After a `ValidationError`, the next call reads again."""
        if self._settings is None:
            with self._lock:
                if self._settings is None:
                    environ = RecordingEnviron(self._environ)
                    self._variables, self._settings = environ.seen, self._read(environ)
        return self._settings

    def validate(self) -> None:
        """Raise `ValidationError` if the application could not be used now. The variables may still change."""
        self._read(RecordingEnviron(self._environ))

    def check_unchanged(self) -> None:
        """Raise `UsageError` if a variable has changed since `get` read it."""
        hint = "Set variables before the application's first use, which includes `app.server` and `app.jobs(...)`."
        check_unchanged(self._variables, self._environ, reader="the application", hint=hint)

    def check_on_first_use(self) -> None:
        """Check the variables before the first connection. Later changes must not break a running application."""
        if not self._is_in_use:
            self.check_unchanged()
            self._is_in_use = True


class _LazyBackend:
    """Stands in for the backend in tasks and job handles, and creates the real backend when an attribute is read."""

    def __init__(self, state: AppState) -> None:
        self._state = state

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # Lookups by `copy` and `inspect` must not load the backend.
            raise AttributeError(name)
        # A synchronous enqueue reads only these two attributes, so it does not import the other clients.
        backend = self._state.enqueue_backend if name in ("guard", "producer") else self._state.backend
        value = vars(self)[name] = getattr(backend, name)  # Later lookups bypass this method.
        return value


def _create_backend(base: EnqueueBackend) -> ClientBackend:
    from echomq.wiring.backend import ClientBackend  # noqa: PLC0415 - see the module docstring

    return ClientBackend(base)


class AppState:
    """What workers, tools and integrations need from an application beyond its public API. See `state_of`.

    Attributes:
        registry: The tasks, with the queues and references that they use.
        middleware: The registered middleware.
        periodic_registry: The schedules declared with `cron` and `every`.
        declared_limits: The limits declared with `limits`, by queue.
        retention: The declared retention policies, by queue or `*`.
        settings: What the application takes from the environment.
        get_timezone: Returns the time zone of a cron schedule that has no `tz`. The Django integration replaces it.
    """

    def __init__(
        self,
        create_enqueue_backend: Callable[[], EnqueueBackend],
        registry: MutableTaskRegistry,
        periodic_registry: PeriodicRegistry,
        *,
        history: bool,
        retention: dict[str, RetentionPolicy],
        settings: _LazySettings,
    ) -> None:
        self.registry = registry
        self.middleware = TransactionalStack()
        self.periodic_registry = periodic_registry
        self.declared_limits: dict[str, DeclaredLimits] = {}
        self.retention = retention
        self.settings = settings
        self.get_timezone: Callable[[], str] = lambda: "UTC"
        self.existing_backend: ClientBackend | None = None
        self._enqueue_backend: EnqueueBackend | None = None
        self._create_enqueue_backend = create_enqueue_backend
        self._create_backend: Callable[[EnqueueBackend], ClientBackend] = _create_backend
        self._backend_lock = ForkSafeLock()
        self.records_history = history
        self._lifespans: list[tuple[DeclaredLifespan, Declaration]] = []

    @property
    def publishes_events(self) -> bool:
        """Whether producers and workers publish life-cycle events."""
        return self.settings.get().publishes_events

    @property
    def enqueue_backend(self) -> EnqueueBackend:
        """The sessions and the synchronous producer, created on first use."""
        if self._enqueue_backend is None:
            with self._backend_lock:
                self._enqueue_backend = self._enqueue_backend or self._create_enqueue_backend()
        return self._enqueue_backend

    @property
    def backend(self) -> ClientBackend:
        """The sessions, clients and outbox, created on first use."""
        if self.existing_backend is None:
            base = self.enqueue_backend
            with self._backend_lock:
                self.existing_backend = self.existing_backend or self._create_backend(base)
        return self.existing_backend

    def follow_stored_shards(self, original: AppState) -> None:
        """Turn a copy of `original` into the state of `with_stored_shards`, without creating a backend yet."""
        self.existing_backend, self._backend_lock = None, ForkSafeLock()
        self._create_enqueue_backend = lambda: original.enqueue_backend
        self._create_backend = lambda _: original.backend.with_stored_shards()

    @property
    def session(self) -> Session:
        """The current session."""
        return self.backend.sessions.current

    @property
    def lifespans(self) -> tuple[DeclaredLifespan, ...]:
        """The registered lifespans, in the order they are entered."""
        return tuple(lifespan for lifespan, _ in self._lifespans)

    def add_lifespan(self, lifespan: DeclaredLifespan, declaration: Declaration) -> None:
        """Register a lifespan, or replace it if its notebook cell or module runs again."""
        lifespans = declaration.add_to(self._lifespans, lifespan)
        queues = set(lifespan.queues)
        for other in (set(each.queues) for each, _ in lifespans if each.concurrency and lifespan.concurrency):
            # If the two lifespans share only some queues, a job of a shared queue would need a free slot under both
            # `concurrency` limits at once, and might never get that.
            if queues & other and queues != other:
                expected = f"the same as {sorted(other)}, or a list without any of those queues"
                hint = "Another lifespan with `concurrency` has those queues, and already limits their jobs."
                raise InvalidOptionError("queues", list(lifespan.queues), expected, hint=hint)
        self._lifespans = lifespans

    def policy_of(self, queue: str) -> RetentionPolicy | None:
        """Return the retention policy that the application declares for a queue, if any."""
        return self.retention.get(queue) or self.retention.get(OTHER_QUEUES)

    def declares_settings(self, queue: str) -> bool:
        """Return whether the workers of a queue have limits or a retention policy to store."""
        return queue in self.declared_limits or self.policy_of(queue) is not None

    def shard_count(self, queue: str) -> int:
        """Return the declared number of shards of a queue. Raises `InvalidOptionError` with `shards="stored"`."""
        return self.backend.aio.directory.require_count(queue)


class EchoMQ:
    """An application: a set of tasks and the server that stores their jobs.

    The application connects on first use and starts no background threads. One instance can be shared by threads, event
    loops and forked processes. It also reads its environment variables on first use, so `load_dotenv()` or an
    application factory can set them after it is created.

    `with app:` and `async with app:` connect immediately. If the server is unreachable, they log a warning and leave
    connecting to later calls; errors that need a configuration change, such as a wrong password, are raised. Scopes may
    be nested or concurrent, and the last one to exit closes the application. Calls then raise `ClosedError` until it is
    opened again.

    Example:
        ```py
        app = EchoMQ("valkey://localhost:6379")

        @app.task(queue="mail")
        def welcome(user_id: int) -> None: ...

        welcome.enqueue(42)
        ```

    Args:
        url: The server, as `valkey://user:password@host:6379/0`, `valkeys://...` (TLS) or `unix:///path`. Defaults to
            `ECHOMQ_URL`, and then to the embedded server.
        credentials: A function that returns the password, or a `(username, password)` pair, for each new connection. It
            may block. Can be an import path such as `"shop.auth:get_token"`. Defaults to `ECHOMQ_CREDENTIALS`. Not used
            for sentinels or the embedded server.
        queue: The default queue for tasks.
        task_defaults: Options for every task that does not set its own, such as `{"timeout": 300, "max_attempts": 3}`.
            See `echomq.tasks.TaskDefaults`.
        namespace: Separates the queues, jobs and schedules of this application from those of others on the same server.
            Defaults to `ECHOMQ_NAMESPACE`. An empty string means no namespace.
        shards: The number of shards (1 to 192) of each queue that is spread over the nodes of a cluster, such as
            `{"emails": 12}`. It must match the count on the server. Tools that run no jobs can pass "stored" to adopt
            the server's counts.
        history: Whether workers record completed jobs in the history. `retention` sets its limits.
        retention: The retention policy of each queue, such as `{"payments": {"failed": "forever"}}`. The name `*` sets
            defaults for all queues. See `echomq.tasks.RetentionOptions`.
        events: Whether producers and workers publish life-cycle events, which `events()` and `echomq events` receive.
            Defaults to `ECHOMQ_EVENTS` (1 or 0), and then to False.
        connection: Timeouts and other connection settings.
        durability: When an enqueue, a cancellation or another write succeeds: once it is in the server's "memory", on
            its disk ("fsync") or "replicated". With "replicated", a job also starts only after its claim is replicated.
            Pass a `Durability` to set the number of replicas or the timeout. Defaults to `ECHOMQ_DURABILITY`, such as
            `fsync` or `replicated:2`. Without either, only enqueues wait, for up to a second, if there are replicas.
        encryption_keys: Encrypts job data on the server. Lists random keys of at least 32 characters, of which the
            first encrypts and all decrypt, and a secret that starts with `hash:` and never changes. One string with
            commas also works, and "none" turns it off. Defaults to `ECHOMQ_ENCRYPTION_KEYS`.
            Requires the `encryption` extra.
        enqueue_retry_timeout: How long an enqueue is retried while the server is unavailable, in seconds or as a
            timedelta. 0 disables retries. Nothing is retried until the application has reached its server once.
        max_payload_bytes: The maximum size of a payload or result. Raising it also raises the limit for all results
            of the durable steps of a job.
        embedded: Whether to use the embedded server if there is no URL. False makes a missing URL an error. Defaults to
            `ECHOMQ_EMBEDDED` (1 or 0). If neither is set, an enqueue only uses the embedded server while a worker
            does, or if Django's `DEBUG` is on. A Django worker then needs `DEBUG` too.
        home: The state directory of the embedded server. Defaults to `ECHOMQ_HOME`, and then to a directory for the
            virtual environment.
        environ: The mapping to read environment variables from. Defaults to `os.environ`.

    Raises:
        ValidationError: The URL is empty or invalid. If it is missing and `embedded` is False, the first use raises.
        InvalidOptionError: An option is invalid.
        InvalidNameError: The queue name or namespace is invalid.
    """

    # Names that users know from Celery and other job queues. Reading one raises an error that names the replacement.
    # They are hidden from type checkers, which should still report them as missing.
    if not TYPE_CHECKING:
        enqueue = AttributeHint("`task.enqueue(...)` on a function that is decorated with `@app.task`")
        fetch_job = AttributeHint("`task.handle(job_id)`")
        send_task = AttributeHint("`app.task_by_name(name).enqueue(...)`")
        signature = AttributeHint("`app.task_by_name(name).message(...)`")
        autodiscover_tasks = AttributeHint("`app.discover(package, ...)`")
        config_from_object = AttributeHint("the arguments of `EchoMQ(...)` and `@app.task(...)`")
        conf = AttributeHint("the arguments of `EchoMQ(...)` and `@app.task(...)`")
        add_periodic_task = AttributeHint("`@app.every(...)`, `@app.cron(...)` or `app.schedule(...)`")
        AsyncResult = AttributeHint("`task.handle(job_id)`")
        tasks = AttributeHint("`app.registry`")

    def __init__(
        self,
        url: str | None = None,
        *,
        credentials: CredentialsCallback | str | None = None,
        queue: str = "default",
        task_defaults: TaskDefaults | None = None,
        namespace: str | None = None,
        shards: Mapping[str, int] | Literal["stored"] | None = None,
        history: bool = True,
        retention: Mapping[str, RetentionOptions] | None = None,
        events: bool | None = None,
        connection: ConnectionOptions | None = None,
        durability: DurabilityLevel | Durability | None = None,
        encryption_keys: Sequence[str] | None = None,
        enqueue_retry_timeout: Duration = 20,
        max_payload_bytes: int = MAX_PAYLOAD_BYTES,
        embedded: bool | None = None,
        home: Path | None = None,
        environ: Mapping[str, str] | None = None,
    ) -> None:
        environ = os.environ if environ is None else environ  # As a default, `help` would print its contents.
        check_type("environ", environ, Mapping, "a mapping")
        namespace = namespace.strip() if isinstance(namespace, str) else namespace  # It may come from a file.
        if not isinstance(connection, ConnectionOptions | None):  # The value may hold a password.
            raise InvalidOptionError("connection", type(connection), "a `ConnectionOptions`")
        options = connection or ConnectionOptions()
        if url is not None and options.url is not None:
            raise InvalidOptionError("url", "both", "passed to either EchoMQ or ConnectionOptions")
        if credentials is not None and options.credentials is not None:
            raise InvalidOptionError("credentials", "both", "passed to either EchoMQ or ConnectionOptions")
        retry_timeout_s = to_ms("enqueue_retry_timeout", enqueue_retry_timeout) / 1000
        self._shards = _check_shards(shards, None)
        max_payload_bytes = check_number("max_payload_bytes", max_payload_bytes, minimum=1)
        check_type("history", history, bool, "True or False (its limits belong in `retention`)")
        check_type("events", events, bool | None, "True, False or None")

        def read_settings(variables: Mapping[str, str]) -> _Settings:
            server, is_fallback = select_url(options.url if url is None else url, embedded=embedded, environ=variables)
            callback = select_callback(options.credentials if credentials is None else credentials, variables)
            version = select_version(options, variables)
            level = select_durability(variables) if durability is None else durability
            selected = _Settings(
                options=replace(options, url=server, credentials=None if server is None else callback, version=version),
                is_fallback=is_fallback,
                namespace=check_namespace(variables.get("ECHOMQ_NAMESPACE") if namespace is None else namespace),
                durability=level if isinstance(level, Durability) else Durability(level),
                publishes_events=bool(read_flag(variables, "ECHOMQ_EVENTS")) if events is None else events,
                keyring=Keyring.from_setting(encryption_keys, variables),
            )
            _check_shards(self._shards, selected.namespace)  # The namespace counts towards the length of a name.
            return selected

        # Fail at startup if an argument, or a variable that is already set, is invalid. A missing URL may still follow.
        read_settings(RecordingEnviron({"ECHOMQ_URL": DEFAULT_URL, **environ}))
        lazy_settings = _LazySettings(read_settings, environ)
        self._registry = MutableTaskRegistry(task_defaults, lambda: lazy_settings.get().keyring)
        self._limit_declarations: dict[str, Declaration] = {}

        def create_enqueue_backend() -> EnqueueBackend:
            from echomq.engine.session.connections import ServerAddress  # noqa: PLC0415
            from echomq.engine.session.session import SessionManager, WritePolicy  # noqa: PLC0415
            from echomq.features.sharding.counts import ShardCounts  # noqa: PLC0415
            from echomq.wiring.enqueue import EnqueueBackend  # noqa: PLC0415 - see the module docstring
            from echomq.wiring.settings import ClientSettings  # noqa: PLC0415

            selected = lazy_settings.get()
            sessions = SessionManager(
                partial(
                    ServerAddress,
                    selected.options.url,
                    home=home,
                    environ=environ,
                    is_fallback=selected.is_fallback,
                    check_settings=lazy_settings.check_on_first_use,
                ),
                selected.options,
                policy=WritePolicy(retry_timeout_s, selected.durability),
                namespace=selected.namespace,
                keyring=selected.keyring,
            )
            settings = ClientSettings(
                registry=self._registry,
                middleware=self._state.middleware,
                declared_limits=self._state.declared_limits,
                max_payload_bytes=max_payload_bytes,
                publishes_events=selected.publishes_events,
            )
            return EnqueueBackend(sessions, settings, ShardCounts(sessions, self._shards or {}), backend)

        periodic_registry = PeriodicRegistry(self._declared_shards)
        self._registry.on_replace = periodic_registry.replace_task
        self._state = AppState(
            create_enqueue_backend,
            self._registry,
            periodic_registry,
            history=history,
            retention=check_policies({} if retention is None else retention),
            settings=lazy_settings,
        )
        backend = cast("ClientBackend", _LazyBackend(self._state))
        self._task_backend: TaskBackend = backend
        self._default_queue = queue
        self._task = TaskDecorator(self._registry, backend, {"queue": check_queue(queue)})
        self._batch_task = BatchTaskDecorator(self._registry, backend, {"queue": queue})

    @property
    def task(self) -> TaskDecorator:
        """The decorator that defines a task: `@app.task` or `@app.task(queue="mail")`.

        See `echomq.tasks.TaskOptions` for the options.
        """
        return self._task

    @property
    def batch_task(self) -> BatchTaskDecorator:
        """The decorator that defines a task whose function handles many jobs in one call.

        See `BatchTaskDecorator` for the options.
        """
        return self._batch_task

    def task_by_name(self, name: str, *, queue: str | None = None, version: int = 1) -> Task[..., Any]:
        """Return a reference for enqueueing a task without importing it. Does not contact the server.

        The worker checks the name and the arguments. Results are not converted to the task's return type. The
        `task_defaults` that a worker applies, such as `timeout` and `max_attempts`, are left to the worker.

        If this application defines the task with `limit` or `unique`, the task itself is returned. If this application
        does not define the task, enqueueing raises `InvalidTaskError` if the job would bypass `limit` or `unique`. That
        is the case for a unique task, an ordered limit, and a limit whose queue is sharded or is not the job's queue.
        If the check misses such a task, the worker dead-letters the job with an error that starts with `refused:`.

        Example:
            ```py
            job = app.task_by_name("shop.mail.send", queue="mail").enqueue(42, subject="Welcome")
            ```

        Args:
            name: The task's name or one of its aliases.
            queue: The queue for its jobs. Defaults to the application's queue, even if the task declares another.
            version: The version of the task that the arguments are meant for.

        Raises:
            ValidationError: The name, queue or version is invalid.
        """
        known = self._registry.find(name)
        is_restricted = known is not None and (known.definition.limit or known.definition.unique)
        if known is not None and is_restricted and known.definition.version == version:
            return known if queue is None else known.options(queue=queue)
        queue = self._default_queue if queue is None else queue
        return Task(self._registry.reference(name, queue=queue, version=version), self._task_backend)

    def discover(self, *packages: str, module: str | None = "tasks") -> None:
        """Have workers import the task modules of these packages.

        The imports happen when a worker starts or a test replaces the server, so this call cannot cause a circular
        import. An exception raised by one of the modules stops the worker. To import them earlier, call
        `app.registry.load()`.

        Example:
            ```py
            app.discover("shop")  # shop.tasks, shop.orders.tasks, shop.mail.tasks.digest, ...
            ```

        Args:
            *packages: Packages to search at any depth, or single modules to import. Tests and migrations are skipped.
            module: The name of the modules to import. If one is a package, its submodules are imported too. None
                imports every module.

        Raises:
            InvalidOptionError: A name is not an import path.
        """
        if module is not None and not (isinstance(module, str) and module.isidentifier()):
            raise InvalidOptionError("module", module, "a module name such as 'tasks', or None")
        for package in packages:
            self._registry.add_package(check_import_path("package", package), module)

    def limits(
        self, queue: str, *, lanes: Mapping[Any, LaneLimitOptions] | None = None, **options: Unpack[LimitOptions]
    ) -> None:
        """Declare the limits of a queue and its lanes. Does not contact the server.

        Workers store the limits on the server before they claim a job. If there is a backlog limit, producers also
        store the limits before they enqueue a job. A limit that an operator changes keeps its new value until you
        change or remove it here.

        Example:
            ```py
            app.limits("mail", rate="100/s", lane_rate="30/m", lanes={"acme": {"rate": "600/m"}})
            ```

        Args:
            queue: The queue name.
            lanes: Limits for individual lanes, by lane. See `LaneLimitOptions`.
            **options: See `LimitOptions`.

        Raises:
            InvalidNameError: The name of the queue or of a lane is invalid.
            InvalidOptionError: A limit is invalid, or the queue already has different limits.
        """
        check_queue(queue)
        shards = self._declared_shards(queue)
        declared = DeclaredLimits.from_options(options, lanes, shards=shards)
        declaration = Declaration.of(queue)
        # A notebook cell or a module that runs again may change the limits that it has declared before.
        is_rerun = declaration.replaces(self._limit_declarations.get(queue, declaration))
        if self._state.declared_limits.get(queue, declared) != declared and not is_rerun:
            hint = "Declare all limits of a queue in one call."
            raise InvalidOptionError("queue", queue, "a queue whose limits are not declared yet", hint=hint)
        self._state.declared_limits[queue], self._limit_declarations[queue] = declared, declaration

    def cron(
        self,
        expression: str,
        *,
        tz: str | tzinfo | None = None,
        dst_gap: DstGapPolicy = DstGapPolicy.CRON,
        dst_fold: DstFoldPolicy = DstFoldPolicy.CRON,
        **options: Unpack[ScheduleOptions],
    ) -> ScheduleDecorator:
        """Run a task on a cron schedule, for as long as a worker that declares it is running.

        Example:
            ```py
            @app.cron("30 2 * * *", tz="Europe/Berlin")
            @app.task(queue="mail")
            def nightly() -> None: ...
            ```

        Args:
            expression: A cron expression. See `Cron` for the syntax.
            tz: The time zone of the expression, as an IANA name or a `ZoneInfo`. Defaults to UTC, or to `TIME_ZONE` for
                the application of `echomq.contrib.django`.
            dst_gap: What to do with times that are skipped when the clocks go forward.
            dst_fold: What to do with times that occur twice when the clocks go back.
            **options: See `ScheduleOptions`.

        Returns:
            A decorator to place above `@app.task`.

        Raises:
            InvalidOptionError: The expression, time zone or an option is invalid.
        """
        trigger = build_trigger(self._state.get_timezone(), cron=expression, tz=tz, dst_gap=dst_gap, dst_fold=dst_fold)
        return ScheduleDecorator(self._state.periodic_registry, self._task, trigger, options)

    def every(
        self, period: Duration, *, offset: Duration | None = None, **options: Unpack[ScheduleOptions]
    ) -> ScheduleDecorator:
        """Run a task at a fixed interval, for as long as a worker that declares it is running.

        Args:
            period: The interval, in seconds or as a timedelta.
            offset: Align runs to multiples of `period` in UTC, plus this offset. By default, the first run is one
                period after registration.
            **options: See `ScheduleOptions`.

        Returns:
            A decorator to place above `@app.task`.

        Raises:
            InvalidOptionError: A duration or an option is invalid.
        """
        return ScheduleDecorator(
            self._state.periodic_registry, self._task, build_trigger(every=period, offset=offset), options
        )

    @blocking
    def schedule(
        self,
        name: str,
        message: Message[Any],
        *,
        misfire: MisfirePolicy = DEFAULT_MISFIRE_POLICY,
        overlaps: bool = True,
        **trigger: Unpack[TriggerOptions],
    ) -> ScheduleRegistered | Deferred:
        """Create or update a schedule at run time. Manage it later with `app.schedules(queue)`.

        If you overwrite a schedule that your code declares, your version applies until the declaration changes.

        Example:
            ```py
            app.schedule("digest-42", digest.message(42), every=3600)
            app.schedule("report", report.message("eu"), cron="0 8 * * MON", tz="Europe/Berlin")
            ```

        Args:
            name: The schedule's name, unique within the message's queue.
            message: The job to enqueue, from `task.message(...)`.
            misfire: What to do with ticks (scheduled runs) that were missed.
            overlaps: If False, skip a tick while the previous job is unfinished.
            **trigger: Either `every` or `cron`. See `TriggerOptions`.

        Returns:
            The registration, including the time of the next run, or `Deferred` if the registration waits for a database
            transaction or in the outbox. It waits in the same cases as an enqueue of the message would.

        Raises:
            InvalidNameError: The name is invalid.
            InvalidOptionError: The trigger or an option is invalid.
        """
        built = build_trigger(self._state.get_timezone(), **trigger)
        schedule = self._build_schedule(name, message, built, misfire=misfire, overlaps=overlaps)
        return self._state.backend.sync.register_schedule(message, schedule)

    async def aschedule(
        self,
        name: str,
        message: Message[Any],
        *,
        misfire: MisfirePolicy = DEFAULT_MISFIRE_POLICY,
        overlaps: bool = True,
        **trigger: Unpack[TriggerOptions],
    ) -> ScheduleRegistered | Deferred:
        """Asynchronous version of `schedule`."""
        built = build_trigger(self._state.get_timezone(), **trigger)
        schedule = self._build_schedule(name, message, built, misfire=misfire, overlaps=overlaps)
        return await self._state.backend.aio.register_schedule(message, schedule)

    def _build_schedule(self, name: str, message: Message[Any], trigger: Trigger, **options: Any) -> NewSchedule:
        shards = self._declared_shards(message.definition.queue) if isinstance(message, Message) else 1
        return build_schedule(name, message, trigger, shards=shards, **options)

    def _declared_shards(self, queue: str) -> int:
        return self._shards.get(queue, 1) if isinstance(self._shards, Mapping) else 1

    @property
    def server(self) -> str:
        """A description of the server for logs: its URL without credentials, or the embedded server's directory."""
        return self._state.backend.sessions.describe_server()

    @property
    def namespace(self) -> str | None:
        """The namespace of the application's queues, or None if it has none."""
        return self._state.settings.get().namespace

    @property
    def registry(self) -> TaskRegistry[Task[..., Any]]:
        """The tasks of this application, by name."""
        return self._registry

    @overload
    def lifespan[L: Callable[[], _Manager | AsyncIterator[object] | Iterator[object]]](
        self, function: L, *, queues: Sequence[str] | None = None, concurrency: int | None = None
    ) -> L: ...

    @overload
    def lifespan[L: Callable[[], _Manager | AsyncIterator[object] | Iterator[object]]](
        self, *, queues: Sequence[str] | None = None, concurrency: int | None = None
    ) -> Callable[[L], L]: ...

    def lifespan[L: Callable[[], _Manager | AsyncIterator[object] | Iterator[object]]](
        self, function: L | None = None, *, queues: Sequence[str] | None = None, concurrency: int | None = None
    ) -> L | Callable[[L], L]:
        """Register setup and teardown code for workers.

        Lifespans are entered in registration order before a worker fetches jobs, and exited in reverse order after its
        last job. Each task process enters them too, unless they have `queues`. Tasks look up the yielded value by type,
        with `ctx.get(Pool)` or `pool: Pool = Depends(Pool)`. That type is the class of the value, or the class in the
        return annotation. Tasks with `executor="process"` cannot use lifespans.

        An `async def` runs on an event loop. A `def` runs in a thread of its own, from its start to its end.

        Example:
            ```py
            @app.lifespan
            async def database() -> AsyncIterator[Pool]:
                async with create_pool() as pool:
                    yield pool

            @app.lifespan(queues=["search", "bulk"], concurrency=1)
            def load_model() -> Iterator[Model]:
                yield Model()
            ```

        Args:
            function: A generator function that yields once, or a callable that returns a context manager. Either may be
                sync or async.
            queues: Enter the lifespan only in worker processes that consume one of these queues, and run the jobs of
                these queues there. A task that depends on the yielded value must declare one of them. The function
                needs a return annotation, such as `Iterator[Model]` or `Iterator[None]`, which tells the other
                processes what it provides.
            concurrency: The most jobs of `queues` that one worker process runs at a time. A batch counts as one job.
                Requires `queues`. If two lifespans with this option have a queue in common, they must have the same
                queues, and the lower number applies.

        Returns:
            The function, unchanged. Without `function`, a decorator.

        Raises:
            InvalidNameError: A queue name is invalid.
            InvalidOptionError: Another argument is invalid, or `queues` is given and the annotation is missing.
        """
        if queues is not None and (isinstance(queues, str | bytes) or not isinstance(queues, Sequence) or not queues):
            raise InvalidOptionError("queues", queues, 'a list of one or more queue names, such as ["search"]')
        names = tuple(dict.fromkeys(map(check_queue, queues or ())))
        if concurrency is not None:
            concurrency = check_number("concurrency", concurrency, minimum=1)
            if not names:
                raise InvalidOptionError("concurrency", concurrency, "`queues` as well, whose jobs it limits")
        if function is None:
            return lambda function: self._add_lifespan(function, names, concurrency)
        return self._add_lifespan(function, names, concurrency)

    def _add_lifespan[L: Callable[[], _Manager | AsyncIterator[object] | Iterator[object]]](
        self, function: L, queues: tuple[str, ...], concurrency: int | None
    ) -> L:
        if inspect.iscoroutinefunction(function) or not callable(function):
            raise InvalidOptionError("lifespan", function, "a `def` or `async def` that yields once")
        lifespan: Any = function
        if inspect.isasyncgenfunction(function):
            lifespan = asynccontextmanager(lifespan)
        elif inspect.isgeneratorfunction(function):
            lifespan = contextmanager(lifespan)
        declared = DeclaredLifespan(function, lifespan, queues, concurrency)
        if queues:
            declared.annotated_class(allow_undefined=True)
        self._state.add_lifespan(declared, Declaration.of(function))
        return function

    def register_type[T](
        self,
        cls: type[T],
        *,
        encode: Callable[[T], object] | None = None,
        decode: Callable[[Any], T] | None = None,
        name: str | None = None,
    ) -> type[T]:
        """Allow instances of a class in arguments and results, whether or not they are annotated.

        Producers and workers must both register the class, before or after the tasks that use it. The registration
        also covers subclasses. An enum, dataclass, named tuple, struct or model needs no `encode` and `decode`, so
        this method can be its decorator.

        Example:
            ```py
            app.register_type(Money, encode=lambda m: (m.amount, m.currency), decode=lambda pair: Money(*pair))
            ```

        Args:
            cls: The class.
            encode: Converts an instance to any value that echomq can serialize without an annotation.
                For an argument that is part of a key, a tag or a declared schedule, equal instances must give equal
                values. For example, sort the members of a set.
            decode: Converts that value back. The writer also calls it, to verify the value. It may run on an event
                loop, so it should not load a row. Pass a primary key instead of registering a model of an ORM.
            name: Identifies the type in payloads. Defaults to the name of the class.

        Returns:
            The class, unchanged.

        Raises:
            InvalidOptionError: The class is built in, the class or name is already registered, or a function is
                missing.
        """
        check_registered_class(cls)
        self._registry.types.add(cls, encode=encode, decode=decode, name=name)
        return cls

    def add_middleware(self, middleware: Middleware) -> None:
        """Add hooks for enqueueing and running jobs. The first middleware added is the outermost.

        Call this at import time, so that task processes get the middleware too.

        Raises:
            InvalidOptionError: The object is not a `Middleware`, or one of its hooks is invalid.
        """
        self._state.middleware.add(middleware)

    def jobs(self, queue: str) -> Jobs:
        """Return the low-level client for the jobs in `queue`. Does not contact the server.

        The client is thread-safe.
        """
        return self._state.backend.sync.jobs(queue)

    def ajobs(self, queue: str) -> AsyncJobs:
        """Asynchronous version of `jobs`."""
        return self._state.backend.aio.jobs(queue)

    def history(self) -> History:
        """Return the client for finding jobs and listing finished ones. Does not contact the server.

        The client is thread-safe.
        """
        return self._state.backend.sync.history()

    def ahistory(self) -> AsyncHistory:
        """Asynchronous version of `history`."""
        return self._state.backend.aio.history()

    def bulk(self) -> Bulk:
        """Return the client that changes all jobs that match a filter. Does not contact the server.

        The client is thread-safe.
        """
        return self._state.backend.sync.bulk()

    def abulk(self) -> AsyncBulk:
        """Asynchronous version of `bulk`."""
        return self._state.backend.aio.bulk()

    def events(
        self, *queues: str, types: Iterable[str] | None = None, on_gap: Callable[[EventGap], object] | None = None
    ) -> Subscription:
        """Return a subscription to the life-cycle events of queues. It connects when it is entered or iterated.

        Only producers and workers that have `events=True` publish events, and each is delivered at most once.

        Example:
            ```py
            with app.events("mail", types=["dead"]) as events:
                for event in events:
                    print(event.task, event.job_id)
            ```

        Args:
            *queues: The queue names. All of their shards are covered.
            types: The `EventType` members or names to receive. Defaults to all events.
            on_gap: A sync function to call, while the subscription is being read, after events were or may have been
                lost. By default a warning is logged.

        Raises:
            InvalidNameError: A queue name is invalid.
            InvalidOptionError: There is no queue.
        """
        return self._state.backend.subscription(queues, types=types, on_gap=on_gap)

    def aevents(
        self,
        *queues: str,
        types: Iterable[str] | None = None,
        on_gap: Callable[[EventGap], object] | None = None,
        max_buffered: int = 10_000,
    ) -> AsyncSubscription:
        """Asynchronous version of `events`. It keeps up to `max_buffered` unread events, and drops the oldest first."""
        return self._state.backend.asubscription(queues, types=types, on_gap=on_gap, max_buffered=max_buffered)

    def lanes(self, queue: str) -> Lanes:
        """Return the client for the lanes of `queue`. Does not contact the server.

        The client is thread-safe.
        """
        return self._state.backend.sync.lanes(queue)

    def alanes(self, queue: str) -> AsyncLanes:
        """Asynchronous version of `lanes`."""
        return self._state.backend.aio.lanes(queue)

    def shared(self) -> SharedState:
        """Return the client for shared markers, rate limits and elections.

        The client is thread-safe, and getting it does not contact the server.
        """
        return self._state.backend.sync.shared

    def ashared(self) -> AsyncSharedState:
        """Asynchronous version of `shared`."""
        return self._state.backend.aio.shared

    def audit_log(self) -> AuditLog:
        """Return the client for the log of operators' actions. Does not contact the server.

        The client is thread-safe.
        """
        return self._state.backend.sync.audit_log

    def aaudit_log(self) -> AsyncAuditLog:
        """Asynchronous version of `audit_log`."""
        return self._state.backend.aio.audit_log

    def handle(self, job_id: JobId | str) -> JobHandle[Any]:
        """Return a handle for a job of any task, or for a workflow, given only the id. Does not contact the server.

        The handle's first request searches the application's namespace. The handle opens any job, so check first that
        the user may see this one. A malformed id counts as an unknown id: the state is `absent`, and `result` raises
        `ResultNotFoundError`. The search follows a job that was moved to another queue within the last day.
        If the job is moved after the search, the handle raises as `JobHandle` describes.

        The result has the task's return type. If that type is more than plain data, such as a dataclass, `result`
        raises `DecodeError` unless this process has registered the task. For a task with `encoding="msgpack"`, use
        `task.handle` instead, because `result` can raise `DecodeError` if the job is not in the history.

        A running workflow has the state `awaiting_children`, and its progress is the share of its finished nodes. If
        the workflow fails or is cancelled, `result` raises `WorkflowFailedError`.

        Args:
            job_id: Any string, such as a part of a URL.
        """
        return self._state.backend.lookup.handle(job_id)

    def workflow_handle(self, workflow_id: JobId | str, *, queue: str | None = None) -> WorkflowHandle[Any]:
        """Return a handle for an existing workflow. Does not contact the server.

        Args:
            workflow_id: The id of the workflow, for example a stored `handle.workflow_id`.
            queue: The `queue` of its original handle. By default, every call on the handle searches the queues.

        Raises:
            ValidationError: The value is not a workflow id.
            InvalidNameError: The queue name is invalid.
        """
        home = None if queue is None else check_queue(queue)
        return self._state.backend.workflow_backend.handle(JobId.parse(workflow_id), home)

    def workflows(self, queue: str) -> Workflows:
        """Return the low-level client for the workflows stored on `queue`. Does not contact the server.

        The client is thread-safe.
        """
        return self._state.backend.sync.workflows(queue)

    def aworkflows(self, queue: str) -> AsyncWorkflows:
        """Asynchronous version of `workflows`."""
        return self._state.backend.aio.workflows(queue)

    def inspector(self) -> Inspector:
        """Return the client for inspecting queues, workers and jobs. Does not contact the server.

        The client is thread-safe.
        """
        return self._state.backend.sync.inspector()

    def ainspector(self) -> AsyncInspector:
        """Asynchronous version of `inspector`."""
        return self._state.backend.aio.inspector()

    def workers(self) -> Workers:
        """Return the client for pausing, draining and inspecting running workers. Does not contact the server.

        The client is thread-safe.
        """
        return self._state.backend.sync.workers()

    def aworkers(self) -> AsyncWorkers:
        """Asynchronous version of `workers`."""
        return self._state.backend.aio.workers()

    def schedules(self, queue: str) -> Schedules:
        """Return the client for the schedules of `queue`. Does not contact the server.

        The client is thread-safe.
        """
        return self._state.backend.sync.schedules(queue)

    def aschedules(self, queue: str) -> AsyncSchedules:
        """Asynchronous version of `schedules`."""
        return self._state.backend.aio.schedules(queue)

    @blocking
    def is_ready(self, timeout: Duration = 1) -> bool:
        """Return whether the server responds, connecting if necessary. Use this for a readiness endpoint.

        Args:
            timeout: How long to wait for the server, in seconds or as a timedelta.

        Raises:
            InvalidOptionError: `timeout` is invalid.
        """
        return self._state.session.is_ready(to_ms("timeout", timeout, minimum=1))

    async def ais_ready(self, timeout: Duration = 1) -> bool:  # noqa: ASYNC109 - mirrors the sync version
        """Asynchronous version of `is_ready`."""
        return await self._state.session.ais_ready(to_ms("timeout", timeout, minimum=1))

    @blocking
    def open(self) -> Self:
        """Connect now, and unlike `with app:`, fail if the server is unreachable. Reopens a closed application.

        Returns:
            This application.

        Raises:
            ConnectionFailedError: The server is unreachable or rejected the connection.
        """
        self._state.backend.sessions.open()
        return self

    async def aopen(self) -> Self:
        """Asynchronous version of `open`."""
        await self._state.backend.sessions.aopen()
        return self

    @blocking
    def close(self) -> None:
        """Wait for in-flight calls and close all connections, even inside a `with app:` scope. Idempotent."""
        self._state.enqueue_backend.sessions.close()

    async def aclose(self) -> None:
        """Asynchronous version of `close`."""
        await self._state.backend.sessions.aclose()

    async def __aenter__(self) -> Self:
        await self._state.backend.sessions.aenter()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self._state.backend.sessions.aexit()

    def __enter__(self) -> Self:
        self._state.backend.sessions.enter()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._state.backend.sessions.exit()


def state_of(app: EchoMQ) -> AppState:
    """Return the part of an application that only echomq itself uses."""
    return app._state  # noqa: SLF001 - hidden from users, not from this module


def with_stored_shards(app: EchoMQ) -> EchoMQ:
    """Return a view that can manage any queue, by following the server's shard counts.

    The view shares the application's connections. Do not open or close it.
    """
    view, state = copy(app), copy(state_of(app))
    state.follow_stored_shards(state_of(app))
    view._state = state  # noqa: SLF001 - as above
    return view


def _check_shards(
    shards: Mapping[str, int] | Literal["stored"] | None, namespace: str | None
) -> Mapping[str, int] | Literal["stored"] | None:
    if shards is None or shards == "stored":
        return shards
    check_type("shards", shards, Mapping, "a mapping of queue names to counts, such as {'emails': 12}")
    counts = {}
    for queue, count in shards.items():
        counts[queue] = check_number(f"shards[{queue!r}]", count, minimum=1, maximum=MAX_SHARDS)
        for shard in range(counts[queue]):
            QueueKeys(queue, namespace, shard)  # Validates the name and its length.
    return counts
