"""The kombu transport, which enqueues Celery's task messages as jobs. Workers do not consume through it."""

from typing import Any

from kombu import Connection
from kombu.exceptions import ChannelError
from kombu.transport import virtual

from echomq import ConnectionFailedError, OutcomeUnknownError
from echomq.contrib.celery import internals
from echomq.contrib.celery.broker import BrokerOptions, get_app
from echomq.contrib.celery.jobs import RawMessage, prepare_job, safe_name

__all__ = ["Channel", "Transport"]


class Channel(virtual.Channel):  # type: ignore[misc]
    """Routes messages to queues. Exchanges and bindings exist only in the producer's memory."""

    connection: "Transport"
    _has_bindings = False

    def basic_publish(self, message: RawMessage, exchange: str, routing_key: str, **_: Any) -> None:
        """Enqueue a job in each queue that a task message is routed to."""
        if "task" not in message["headers"] and routing_key.startswith(("task.", "worker.")):
            return  # Nothing can consume Celery's events, as the worker's start-up report says.
        if "task" not in message["headers"]:
            raise NotImplementedError(
                f"echomq only carries Celery tasks in protocol 2, and this message for {exchange or routing_key!r}"
                " is not one. See docs/how-to/celery.md for the unsupported features."
            )
        message["properties"]["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        for queue in self._route(exchange, routing_key) if exchange else [routing_key]:
            task, arguments = prepare_job(self.connection.app, queue, message, self.connection.options)
            task.enqueue(**arguments)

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

    def _size(self, queue: str) -> int:
        return self.connection.app.jobs(safe_name(queue)).counts(["pending"])["pending"]

    def _purge(self, queue: str) -> int:
        jobs, count = self.connection.app.jobs(safe_name(queue)), 0
        while (drained := jobs.drain(schedule=True)).more:
            count += drained.count
        return count + drained.count

    def _get(self, queue: str, timeout: float | None = None) -> RawMessage:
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

    def __init__(self, client: Connection, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.app = get_app(client)
        self.options = BrokerOptions.parse(client.transport_options)
        client.cycle = None  # kombu would fail over to the next URL with the transport that its scheme names.

    def establish_connection(self) -> Any:
        """Connect, so that health checks fail while the server is unreachable."""
        self.app.open()
        return super().establish_connection()
