"""The kombu transport, which enqueues Celery's task messages as jobs.

Celery loads this module through its `broker_transport` setting. The transport extends kombu's Redis transport, and
leaves every other message to it: events, remote control, broadcasts and the replies of `rpc://`. Tools such as Flower
therefore work with plain Redis settings, unless the data is encrypted.

Workers do not receive jobs through this transport. Importing it adds bootsteps to `celery worker`, which start a child
process that claims the jobs (see `sidecar.py`).

A *binding* is kombu's record, in a Redis set, that an exchange routes a key to a queue. Sending a task must not fail
because its binding cannot be stored, so each connection also keeps the bindings that it has yet to store. A message
header names a job's lane.
"""

import inspect
import math
import pkgutil
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from queue import Empty
from types import SimpleNamespace
from typing import Any, Final
from urllib.parse import urlsplit

from celery import Celery, signals
from celery.exceptions import ImproperlyConfigured
from kombu import Connection, compression, serialization
from kombu.exceptions import OperationalError
from kombu.transport import get_transport_cls, memory, redis, virtual
from redis.exceptions import (
    AskError,
    ClusterDownError,
    NoPermissionError,
    OutOfMemoryError,
    RedisError,
    ResponseError,
    TryAgainError,
)

from echomq import ConnectionFailedError, EchoMQ, OutcomeUnknownError
from echomq._utils.introspection import name_arguments
from echomq.contrib.celery import internals
from echomq.contrib.celery.broker import (
    BrokerOptions,
    build_url,
    create_app,
    get_app,
    load_credential_provider,
    safe_name,
    split_credential_provider,
)
from echomq.contrib.celery.connections import (
    HASH_TAG,
    TIMEOUT_S,
    CheckedPool,
    Primary,
    TcpConnection,
    TlsConnection,
    UnixConnection,
    parse_login,
)
from echomq.contrib.celery.control import store_revocation
from echomq.contrib.celery.encryption import EncryptingChannel
from echomq.contrib.celery.jobs import RawMessage, decode_message, prepare_job
from echomq.contrib.celery.result_backend import extend_redis_backend
from echomq.engine.session.connections import mark_worker_process
from echomq.engine.tasks.context import LANE_SCOPE, LaneScope, current_lane
from echomq.errors import InvalidOptionError, InvalidTaskError, ServerError, ValidationError
from echomq.serialization.secrets import find_secret_parameters

_CONTROL_SUFFIX: Final = ".pidbox"
_CHECK_INTERVAL_S: Final = 1.0
_PROBE_INTERVAL_S: Final = 8.0
_SUBSCRIPTION_GRACE_S: Final = 3.0
"""How much longer than the socket's timeout a subscription, such as that of remote control, waits for a reply.

With green threads, Celery does not restart remote control when its subscription fails, but only when the consumer
restarts. The extra time lets the consumer's BRPOP notice a dead server first, so that Celery restarts both.
"""
_IS_DEFERRING: Final = ContextVar("echomq_celery_deferring", default=False)
_PARAMETER_NAMES: Final[dict[str, list[str]]] = {}


class Channel(EncryptingChannel):
    """Turns task messages into jobs. Internal.

    Inside `Transport.deferring`, jobs wait for a database commit, and sending them must work while the server is down.
    """

    connection: "Transport"
    connection_class: Any = TcpConnection
    connection_class_ssl = TlsConnection
    _has_bindings = False
    _is_sending_task = False
    _has_failed = False  # Whether any enqueue in this process has failed.

    def __init__(self, connection: "Transport", **kwargs: Any) -> None:
        # The timeout also applies to connecting, and the transport options can override it. kombu's BRPOP blocks for
        # `polling_interval`, so that time is added.
        self.socket_timeout = TIMEOUT_S + (connection.polling_interval or 0)
        scheme = connection.url.scheme
        if scheme == "unix":
            self.connection_class = UnixConnection
        elif scheme.startswith(("rediss", "valkeys")):
            self.connection_class = self.connection_class_ssl
        if _IS_DEFERRING.get():
            # kombu's constructor pings the server, which may be down. Give it a stand-in client for that call.
            self.client = SimpleNamespace(ping=bool)
        elif Channel._has_failed:
            # After a failed enqueue, kombu opens a new channel, and would wait for its own timeouts. Raise at once
            # instead, if echomq's circuit breaker knows that the server is still down.
            from echomq.integration import check_breaker  # noqa: PLC0415 - it imports the worker

            check_breaker(connection.app)
        super().__init__(connection, **kwargs)
        if _IS_DEFERRING.get():
            del self.client
        elif not scheme.endswith(("cluster", "sentinel")):
            self._refuse_cluster()

    def _refuse_cluster(self) -> None:
        """Raise if the server is a cluster node. kombu's keys only share a slot with a cluster:// URL."""
        try:
            hello = self.client.execute_command("HELLO")
        except ResponseError:
            return
        if b"cluster" in (hello.values() if isinstance(hello, dict) else hello):
            self.close()
            raise ImproperlyConfigured(
                "The broker is in cluster mode. Start broker_url with cluster:// in every process. For TLS, also set"
                ' broker_use_ssl = {"ssl_cert_reqs": "required"}.'
            )

    def check_connections(self) -> None:
        """Raise a connection error if this channel waits for messages from a silent or replaced server."""
        # Despite their names, kombu's `_in_poll` and `_in_listen` hold connections (see `connections.py`): the one that
        # waits for a reply to BRPOP, and the one that has subscribed.
        if self._in_poll:
            self._in_poll.check_waiting(grace_s=getattr(self, "brpop_timeout", 1) or math.inf)
        if self._in_listen:
            self._in_listen.check_waiting(grace_s=_SUBSCRIPTION_GRACE_S)
            # A quiet subscription looks like a dead server. Subscribing again makes a live server reply.
            if self._in_listen.needs_probe(_PROBE_INTERVAL_S):
                self._subscribe()

    def basic_consume(self, *args: Any, **kwargs: Any) -> Any:
        """Start to consume. A pooled channel still has the connection of its last BRPOP, which may be stale by now."""
        # Outside a worker's event loop, a channel without consumers is either new or has been lying in a pool. If such
        # a channel holds a connection, that connection is left over from an earlier use.
        is_reused = not self._consumers and not self.connection.has_event_loop
        if is_reused and (kept := self.client.connection) is not None:
            # Any error closes the connection, and kombu then opens another.
            with suppress(RedisError):
                kept.check_waiting()
                # If nothing has been read for a while, a firewall may have forgotten the connection, so close it.
                if kept.is_idle:
                    # First read the reply to the last BRPOP. A message that it has popped would otherwise be lost.
                    if self._in_poll:
                        with suppress(Empty):
                            self._brpop_read()
                    kept.disconnect()
        return super().basic_consume(*args, **kwargs)

    def close(self) -> None:
        """Close the channel, without waiting for a reply to BRPOP that will not come."""
        with suppress(RedisError):
            self.check_connections()
        super().close()

    def _subscribe(self) -> None:
        if not self.fanout_patterns:  # kombu would still send PSUBSCRIBE, which some managed servers lack.
            client = self.subclient
            client.psubscribe, client.punsubscribe = client.subscribe, client.unsubscribe
        super()._subscribe()

    def _receive_one(self, client: Any) -> Any:
        try:
            return super()._receive_one(client)
        except ResponseError as error:
            if "psubscribe" not in str(error).lower():
                raise
            raise ImproperlyConfigured(
                "The broker refuses PSUBSCRIBE, which Celery uses for events and remote control. Add"
                ' "fanout_patterns": False to broker_transport_options in every process.'
            ) from None

    def prepare_message(self, *args: Any, **kwargs: Any) -> RawMessage:
        """Begin a send. kombu then declares the message's queue, and calls `basic_publish`."""
        message: RawMessage = super().prepare_message(*args, **kwargs)
        self._is_sending_task = _is_task(message)
        return message

    def basic_publish(self, message: RawMessage, exchange: str, routing_key: str, **kwargs: Any) -> None:
        """Enqueue a job in each queue that a task message is routed to, and pass any other message on."""
        if (is_task := _is_task(message)) and exchange:
            self._declare_task_queues()
        self._is_sending_task = False
        # A task message of Celery's protocol 1 has no headers, so `_is_task` misses it. It always has `reply_to`.
        if not is_task and "reply_to" in message["properties"]:
            _refuse_protocol_1(self.connection.client)
        is_broadcast = self.typeof(exchange).type == "fanout"
        if is_task and not is_broadcast:
            self._enqueue(message, exchange, routing_key)
            self._store_postponed_bindings()
            return
        self._store_postponed_bindings()
        if is_broadcast and exchange.endswith(_CONTROL_SUFFIX):
            store_revocation(self.connection.app, partial(_find_celery, self.connection.app), _read_own_body(message))
        # The `task-sent` event must not fail a task that goes to the outbox.
        with suppress(*self.connection_errors if _IS_DEFERRING.get() and routing_key == "task.sent" else ()):
            _ = self.pool  # kombu completes the names of its pub/sub channels when it creates the pool.
            super().basic_publish(message, exchange, routing_key, **kwargs)

    def _enqueue(self, message: RawMessage, exchange: str, routing_key: str) -> None:
        message["properties"]["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        self._choose_lane(message)
        message["parameters"] = _parameter_names(message["headers"]["task"])
        for queue in self._route(exchange, routing_key) if exchange else [routing_key]:
            task, arguments = prepare_job(
                self.connection.app, queue, message, self.connection.options, _unwrap_arguments
            )
            try:
                (task.options(on_commit="default") if _IS_DEFERRING.get() else task).enqueue(**arguments)
            except (ConnectionFailedError, OutcomeUnknownError, ServerError) as error:
                Channel._has_failed = True
                # kombu retries after a connection error, but not after `OperationalError`. Prevent that retry in two
                # cases. After an unknown outcome, it could create a second job. After a transient server error, echomq
                # has already retried. `ConnectionFailedError` means that no job was stored, so kombu may retry it.
                if isinstance(error, OutcomeUnknownError) or (isinstance(error, ServerError) and error.is_transient):
                    raise OperationalError(str(error)) from error
                raise

    def _choose_lane(self, message: RawMessage) -> None:
        """Set the header that names the lane, if the caller has not. Celery copies it to retries."""
        options, headers = self.connection.options, message["headers"]
        if headers.get(options.lane_header) is not None:
            return
        lane = None
        if choose := options.lane:
            args, kwargs, _ = _read_own_body(message)
            lane = (pkgutil.resolve_name(choose) if isinstance(choose, str) else choose)(headers["task"], args, kwargs)
        # If the sender is a Celery task, inherit its lane. Read the task's request directly, because a `task_prerun`
        # receiver may send a task before the receiver of `pass_on_lanes` has run.
        if lane is None:
            lane = getattr(internals.current_request(), options.lane_header, None)
        if lane is None:  # The sender is an echomq job, or an eager task that has no header of its own.
            lane = current_lane()
        if lane is not None:
            headers[options.lane_header] = lane

    def _declare_task_queues(self) -> None:
        """Declare the queues of `task_queues` once, so that their bindings are known when a task is routed.

        Perhaps no worker has declared them yet, and Celery does not declare the exchange of a `Broadcast` when it
        sends.
        """
        if not self._has_bindings:
            for queue in internals.configured_queues(self.connection.client):
                (queue.exchange if internals.is_broadcast(queue) else queue)(self).declare()
            self._has_bindings = True

    def _route(self, exchange: str, routing_key: str) -> set[str]:
        table = self.get_table(exchange)
        if not (queues := set(self.typeof(exchange).lookup(table, exchange, routing_key, None))):
            raise LookupError(f"No queue in task_queues is bound to exchange {exchange!r} with key {routing_key!r}")
        return queues

    def get_table(self, exchange: str) -> list[tuple[str, ...]]:
        """Return the bindings on the server, and those that this connection could not store there."""
        return [
            *self.connection.unstored_bindings[exchange],
            *([] if _IS_DEFERRING.get() else super().get_table(exchange)),
        ]

    def _queue_bind(self, exchange: str, *binding: str) -> None:
        """Store a binding on the server, or keep it in `unstored_bindings` if that has to wait or is refused."""
        if self._is_sending_task and not _IS_DEFERRING.get():
            # Store the binding after the enqueue. Unlike this write, an enqueue is retried through a failover, and
            # fails at once in a known outage.
            self.connection.postponed_bindings.append((exchange, binding))
        elif not _IS_DEFERRING.get():
            with suppress(OutOfMemoryError, NoPermissionError):  # A job can be enqueued nevertheless.
                super()._queue_bind(exchange, *binding)
                self.connection.unstored_bindings[exchange].discard(binding)
                return
        self.connection.unstored_bindings[exchange].add(binding)

    def _store_postponed_bindings(self) -> None:
        postponed = self.connection.postponed_bindings
        while postponed and not _IS_DEFERRING.get():
            exchange, binding = postponed.pop()
            try:
                self._queue_bind(exchange, *binding)
            except (RedisError, *self.connection_errors):
                # The task has been enqueued. If this error escaped, kombu would send the task a second time.
                postponed.append((exchange, binding))
                return

    def queue_declare(self, queue: str | None = None, passive: bool = False, **kwargs: Any) -> Any:  # noqa: FBT001, FBT002
        """Declare a queue. Only a passive declaration counts its messages, so that producers need not pay for that."""
        if not queue:
            return super().queue_declare(queue, passive, **kwargs)
        if not passive:
            self._new_queue(queue, **kwargs)
        return virtual.base.queue_declare_ok_t(queue, self._size(queue) if passive else 0, 0)

    def _size(self, queue: str) -> int:
        return int(super()._size(queue)) + self.connection.app.inspector().backlog(safe_name(queue)).pending

    def _purge(self, queue: str) -> int:
        return int(super()._purge(queue)) + self.connection.app.jobs(safe_name(queue)).purge(scheduled=True)

    def _get_pool(self, asynchronous: bool = False) -> CheckedPool:  # noqa: FBT001, FBT002
        super()._get_pool(asynchronous)  # This completes the names of the pub/sub channels, and does not connect.
        return CheckedPool(**self._connparams(asynchronous))

    def _connparams(self, asynchronous: bool = False) -> dict[str, Any]:  # noqa: FBT001, FBT002
        """Add what kombu would have read from the URL, had it not left that to this transport."""
        url, (plain_url, provider) = self.connection.url, split_credential_provider(self.connection.raw_url)
        params = dict(super()._connparams(asynchronous))
        if isinstance(use_ssl := self.connection.client.ssl, Mapping):  # The URL has these settings too.
            params = {name: value for name, value in params.items() if name not in use_ssl}
        params |= parse_login(plain_url)
        if provider is not None:
            params |= {"username": None, "password": None}
            if "credential_provider" not in params:  # Old releases of kombu do not know the parameter.
                params["credential_provider"] = load_credential_provider(provider)
        if url.scheme == "unix":
            return {**self._filter_tcp_connparams(**params), "path": url.path}
        params["host"], params["port"] = self._addresses()[0]
        params["primary"] = self._find_primary()
        return params

    def _find_primary(self) -> Primary | None:
        transport = self.connection
        is_sentinel = transport.url.scheme.endswith("sentinel")
        primary = Primary.find(transport.app, self._addresses(), transport.options.master_name if is_sentinel else None)
        if (is_sentinel or transport.url.scheme.endswith("cluster")) and (primary is None or primary.fixed_node):
            # With Sentinel or a cluster, an `EchoMQ` application has to find the primary for kombu's connections. The
            # one in the transport option `app` cannot, because it has another URL than `broker_url`. Create one for
            # `broker_url`, with the default encryption keys (None) and no retention policies ("{}").
            return Primary(create_app(transport.raw_url, transport.options.namespace, None, "{}"))
        return primary

    def _addresses(self) -> list[tuple[str, int]]:
        hosts = [urlsplit(f"//{host}") for host in self.connection.url.netloc.rpartition("@")[2].split(",")]
        return [(host.hostname or "localhost", host.port or self.connection.default_port) for host in hosts]


class _SentinelChannel(Channel, redis.SentinelChannel):  # type: ignore[misc]
    pass


class _ClusterChannel(Channel):
    """kombu has no cluster support, so this puts all of its keys in one hash slot, and connects to that slot's node."""

    from_transport_options = tuple(set(Channel.from_transport_options) - {"global_keyprefix"})

    def __init__(self, connection: "Transport", **kwargs: Any) -> None:
        self.global_keyprefix = HASH_TAG + connection.options.global_keyprefix
        super().__init__(connection, **kwargs)


class Transport(redis.Transport):  # type: ignore[misc]
    """The value of Celery's `broker_transport` setting, as `"echomq.contrib.celery:Transport"`.

    Attributes:
        app: The application that jobs are enqueued with.
        options: The parsed `broker_transport_options`.
        raw_url: The `broker_url`, with the settings that Celery keeps outside of it.
        url: The parts of `raw_url`. Joining them again can turn `unix:///path` into `unix:/path`.
        unstored_bindings: The bindings that only this connection knows, by exchange.
        postponed_bindings: The unstored bindings to store after the next successful enqueue, with their exchanges.
        has_event_loop: Whether a worker's event loop polls its connections.
    """

    Channel = Channel
    can_parse_url = True
    driver_name = "echomq"
    connection_errors = (
        *redis.Transport.connection_errors,
        *(ConnectionFailedError, OutcomeUnknownError),
        *(AskError, ClusterDownError, TryAgainError),  # Reconnecting finds the slot's primary.
    )

    def __new__(cls, client: Connection, **kwargs: Any) -> Any:
        """Leave `memory://` to kombu, because test settings often replace only `broker_url`."""
        if str(client.hostname).startswith("memory:"):
            return memory.Transport(client, **kwargs)
        return super().__new__(cls)

    def __init__(self, client: Connection, **kwargs: Any) -> None:
        # kombu parses the URL too. With a blank around it, kombu would fail, or print the password in the banner.
        client.hostname = client.hostname and client.hostname.strip()
        super().__init__(client, **kwargs)
        self.has_event_loop = False
        self.app = get_app(client)
        self.options = BrokerOptions.parse(client.transport_options)
        self.raw_url = build_url(client, self.options)
        self.url = urlsplit(self.raw_url)
        self.unstored_bindings: defaultdict[str, set[tuple[str, ...]]] = defaultdict(set)
        self.postponed_bindings: list[tuple[str, tuple[str, ...]]] = []
        if self.url.scheme.endswith("sentinel"):
            self.Channel, self.default_port = _SentinelChannel, redis.SentinelTransport.default_port
        elif self.url.scheme.endswith("cluster"):
            self.Channel = _ClusterChannel
        # If `broker_url` lists several URLs, kombu would switch to the next URL after an error. It would then use the
        # transport that the URL's scheme names instead of this transport, so turn the switching off.
        client.cycle = None
        if self.options.beat is not False and "celery.beat" in sys.modules:
            from echomq.contrib.celery.beat import join_celery_beat  # noqa: PLC0415 - producers do not need it

            join_celery_beat(self.app)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Receive kombu's own messages in a worker's event loop."""
        self.has_event_loop = True
        with internals.skipping_known_readers(loop):
            super().register_with_event_loop(connection, loop)

    def check_connections(self) -> None:
        """Raise a connection error if a channel waits for a silent or replaced server. Internal."""
        for channel in list(self.channels):
            channel.check_connections()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Wait for one of kombu's own messages, outside of a worker's event loop."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while True:
            self.check_connections()
            try:
                super().drain_events(connection, min(max(deadline - time.monotonic(), 0), _CHECK_INTERVAL_S))
            except TimeoutError:
                if time.monotonic() >= deadline:
                    raise
            else:
                return

    @contextmanager
    def deferring(self) -> Iterator[None]:
        """Have the tasks that the block sends wait for the commit. Internal: used by the Django outbox."""
        previous = _IS_DEFERRING.set(True)
        try:
            yield
        finally:
            _IS_DEFERRING.reset(previous)


def _uses_transport(celery: Celery) -> bool:
    transport = get_transport_cls(celery.conf.broker_transport or None)
    return isinstance(transport, type) and issubclass(transport, Transport)


extend_redis_backend(_uses_transport)


@signals.worker_init.connect  # type: ignore[untyped-decorator]
def _extend_worker(sender: Any, **_: object) -> None:
    """Celery imports the transport just before it sends this signal, and reads the bootsteps just after."""
    if hasattr(sender, "app"):
        if _uses_transport(sender.app):
            mark_worker_process()  # The pool's processes inherit that, so tasks can retry on a server that evicts keys.
        sender.app.steps["worker"].add("echomq.contrib.celery.worker:WorkerStep")
        sender.app.steps["consumer"].add("echomq.contrib.celery.worker:ConsumerStep")


def pass_on_lanes(lane_header: str) -> None:
    """Have the jobs that a task enqueues inherit its lane. An eager task is part of the task that calls it."""

    def enter_lane(task: Any, **_: object) -> None:
        if not task.request.is_eager:
            lane = getattr(task.request, lane_header, None)
            LANE_SCOPE.set(None if lane is None else LaneScope(str(lane)))

    def leave_lane(task: Any, **_: object) -> None:
        if not task.request.is_eager and (scope := LANE_SCOPE.get()) is not None:
            scope.lane = None

    signals.task_prerun.connect(enter_lane, weak=False, dispatch_uid="echomq.enter_lane")
    signals.task_postrun.connect(leave_lane, weak=False, dispatch_uid="echomq.leave_lane")


def _is_task(message: RawMessage) -> bool:
    return "task" in message["headers"] and "id" in message["headers"]


def _refuse_protocol_1(connection: Connection) -> None:
    if any(celery.conf.task_protocol == 1 for celery in internals.apps_of_broker(connection)):
        raise InvalidOptionError("task_protocol", 1, "2, the default, which every worker since Celery 4 reads")


def _read_own_body(message: RawMessage) -> Any:
    """Deserialize a body that this very call has serialized, and that can be trusted whatever its type."""
    body, content_type = message["body"], message["content-type"]
    if method := message["headers"].get("compression"):
        body = compression.decompress(body, method)
    return serialization.loads(body, content_type, message["content-encoding"], accept={content_type})


def _unwrap_arguments(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a Celery task that this process is sending, for `EnqueueRequest.arguments`."""
    message = decode_message(arguments)
    args, kwargs, _ = _read_own_body(message)
    return name_arguments(_parameter_names(message["headers"]["task"]), args, kwargs)


def _parameter_names(name: str) -> list[str]:
    """Return the names of a task's positional parameters, or none if this process does not define the task.

    Raises `InvalidTaskError` if the task has a `Secret` parameter, which Celery tasks do not support.
    """
    if name not in _PARAMETER_NAMES and (task := internals.find_task(name)) is not None:
        secret: frozenset[str] = frozenset()
        with suppress(TypeError, ValueError):
            secret = find_secret_parameters(task.run, with_wrappers=False)
        if secret:
            problem = "cannot be a `Secret` in a Celery task. Hide it with `argsrepr` and `kwargsrepr`."
            raise InvalidTaskError(name, problem, parameter=min(secret))
        _PARAMETER_NAMES[name] = []
        with suppress(TypeError, ValueError):
            parameters = inspect.signature(task.run).parameters.values()
            _PARAMETER_NAMES[name] = [item.name for item in parameters if item.kind <= item.POSITIONAL_OR_KEYWORD]
    return _PARAMETER_NAMES.get(name, [])


def _find_celery(app: EchoMQ) -> Celery:
    """Return the Celery application that has this broker, which kombu does not pass on."""
    for celery in (candidates := internals.active_apps()):
        with suppress(ValidationError):  # Another application may have a URL such as `memory://`.
            if _uses_transport(celery) and get_app(celery.connection_for_write()) is app:
                return celery
    return candidates[0]
