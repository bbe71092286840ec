"""The kombu transport, which enqueues Celery's task messages as jobs. Workers do not consume through it."""

import inspect
import pkgutil
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, cast

from celery import Celery
from kombu import Connection, compression, serialization
from kombu.exceptions import ChannelError
from kombu.transport import memory, virtual

from echomq import ConnectionFailedError, EchoMQ, OutcomeUnknownError
from echomq.contrib.celery import internals
from echomq.contrib.celery.broker import BrokerOptions, get_app
from echomq.contrib.celery.control import run_command
from echomq.contrib.celery.jobs import RawMessage, prepare_job, safe_name
from echomq.errors import ValidationError

__all__ = ["Channel", "Transport"]

_CONTROL_SUFFIX: Final = ".pidbox"
_IS_DEFERRING: Final = ContextVar("echomq_celery_deferring", default=False)
_REPLIES: Final = threading.local()
_PARAMETER_NAMES: Final[dict[str, list[str]]] = {}


class Channel(virtual.Channel):  # type: ignore[misc]
    """Routes messages to queues. Exchanges and bindings exist only in the producer's memory."""

    connection: "Transport"
    _has_bindings = False

    def basic_publish(self, message: RawMessage, exchange: str, routing_key: str, **_: Any) -> None:
        """Enqueue a job in each queue that a task message is routed to."""
        if "task" not in message["headers"] and routing_key.startswith(("task.", "worker.")):
            return  # Nothing can consume Celery's events, as the worker's start-up report says.
        if exchange.endswith(_CONTROL_SUFFIX):
            self._control(message)
            return
        if "task" not in message["headers"]:
            raise NotImplementedError(
                f"echomq only carries Celery tasks in protocol 2, and this message for {exchange or routing_key!r}"
                " is not one. See docs/how-to/celery.md for the unsupported features."
            )
        message["properties"]["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        self._choose_lane(message)
        message["parameters"] = _parameter_names(message["headers"]["task"])
        for queue in self._route(exchange, routing_key) if exchange else [routing_key]:
            task, arguments = prepare_job(self.connection.app, queue, message, self.connection.options)
            (task.options(on_commit="default") if _IS_DEFERRING.get() else task).enqueue(**arguments)

    def _choose_lane(self, message: RawMessage) -> None:
        """Set the header that names the lane, if the caller has not. Celery copies it to retries."""
        options, headers = self.connection.options, message["headers"]
        if headers.get(options.lane_header) is not None:
            return
        lane = None
        if choose := options.lane:
            args, kwargs, _ = _read_own_body(message)
            lane = (pkgutil.resolve_name(choose) if isinstance(choose, str) else choose)(headers["task"], args, kwargs)
        if lane is None:
            lane = getattr(internals.current_request(), options.lane_header, None)
        if lane is not None:
            headers[options.lane_header] = lane

    def _control(self, message: RawMessage) -> None:
        """Carry out a remote control command. kombu then collects the replies in this thread, on any channel."""
        app, command = self.connection.app, _read_own_body(message)
        replies = run_command(app, _find_celery(app), command)
        serializer = serialization.registry.type_to_name[message["content-type"]]
        _REPLIES.messages = []
        for node, reply in replies.items() if "ticket" in command else ():
            content_type, encoding, body = serialization.dumps({node: reply}, serializer)
            headers, properties = {"ticket": command["ticket"]}, {"delivery_tag": node}
            _REPLIES.messages.append(self.prepare_message(body, 0, content_type, encoding, headers, properties))

    def _route(self, exchange: str, routing_key: str) -> set[str]:
        if not self._has_bindings:  # A broker would know them from the declarations of workers.
            for queue in internals.configured_queues(self.connection.client):
                queue(self).declare()
            self._has_bindings = True
        table = self.get_table(exchange) if exchange in self.state.exchanges else []
        if not (queues := set(self.typeof(exchange).lookup(table, exchange, routing_key, None))):
            raise LookupError(f"No queue in task_queues is bound to exchange {exchange!r} with key {routing_key!r}")
        return queues

    def queue_declare(self, queue: str | None = None, passive: bool = False, **_: Any) -> Any:  # noqa: FBT001, FBT002
        """Do nothing, since queues need no declaration. A passive declaration counts the waiting jobs."""
        return virtual.base.queue_declare_ok_t(queue, self._size(queue) if passive and queue else 0, 0)

    def after_reply_message_received(self, queue: str) -> None:
        """Do nothing, since the queue for the replies to a command is not on the server."""

    def _size(self, queue: str) -> int:
        return self.connection.app.inspector().backlog(safe_name(queue)).pending

    def _purge(self, queue: str) -> int:
        return self.connection.app.jobs(safe_name(queue)).drain(schedule=True)

    def _get(self, queue: str, timeout: float | None = None) -> RawMessage:
        if queue.endswith(_CONTROL_SUFFIX) and ".reply." in queue:
            if not _REPLIES.messages:
                raise TimeoutError  # There will be no more, so kombu need not wait.
            return cast("RawMessage", _REPLIES.messages.pop(0))
        raise NotImplementedError("Only `echomq worker` can consume from echomq. Run it instead of `celery worker`.")


class Transport(virtual.Transport):  # type: ignore[misc]
    """The value of Celery's `broker_transport` setting, as `"echomq.contrib.celery:Transport"`.

    Attributes:
        app: The application that jobs are enqueued with.
        options: The parsed `broker_transport_options`.
    """

    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = "echomq"
    connection_errors = (*virtual.Transport.connection_errors, ConnectionFailedError, OutcomeUnknownError)
    channel_errors = (ChannelError,)

    def __new__(cls, client: Connection, **kwargs: Any) -> Any:
        """Leave `memory://` to kombu, because test settings often replace only `broker_url`."""
        if str(client.hostname).startswith("memory:"):
            return memory.Transport(client, **kwargs)
        return super().__new__(cls)

    def __init__(self, client: Connection, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.app = get_app(client)
        self.options = BrokerOptions.parse(client.transport_options)
        client.cycle = None  # kombu would fail over to the next URL with the transport that its scheme names.
        if self.options.beat and "celery.beat" in sys.modules:
            from echomq.contrib.celery.beat import join_celery_beat  # noqa: PLC0415 - producers do not need it

            join_celery_beat(self.app)

    def establish_connection(self) -> Any:
        """Connect, so that health checks fail while the server is unreachable."""
        if not _IS_DEFERRING.get():
            self.app.open()
        return super().establish_connection()

    @contextmanager
    def deferring(self) -> Iterator[None]:
        """Have the tasks that the block sends wait for the commit. Internal: used by the Django outbox."""
        previous = _IS_DEFERRING.set(True)
        try:
            yield
        finally:
            _IS_DEFERRING.reset(previous)


def _read_own_body(message: RawMessage) -> Any:
    """Deserialize a body that this very call has serialized, and that can be trusted whatever its type."""
    body, content_type = message["body"], message["content-type"]
    if method := message["headers"].get("compression"):
        body = compression.decompress(body, method)
    return serialization.loads(body, content_type, message["content-encoding"], accept={content_type})


def _parameter_names(name: str) -> list[str]:
    """Return the names of a task's positional parameters, or none if this process does not define the task."""
    if name not in _PARAMETER_NAMES and (task := internals.find_task(name)) is not None:
        _PARAMETER_NAMES[name] = []
        with suppress(TypeError, ValueError):
            parameters = inspect.signature(task.run).parameters.values()
            _PARAMETER_NAMES[name] = [item.name for item in parameters if item.kind <= item.POSITIONAL_OR_KEYWORD]
    return _PARAMETER_NAMES.get(name, [])


def _find_celery(app: EchoMQ) -> Celery:
    """Return the Celery application that has this broker, which kombu does not pass on."""
    for celery in (candidates := internals.active_apps()):
        connection = celery.connection_for_write()
        with suppress(ValidationError):  # Another application may have a URL such as `memory://`.
            if "echomq" in str(connection.transport_cls) and get_app(connection) is app:
                return celery
    return candidates[0]
