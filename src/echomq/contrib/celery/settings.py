"""Finds the Celery settings and features that an application uses and that echomq does not support.

A test compares the table in docs/how-to/celery.md with `LIMITATIONS`, and another makes sure that each of Celery's
broker and worker settings is either there or in `SUPPORTED`.
"""

import sys
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from celery import Celery, signals
from celery.backends.rpc import RPCBackend

from echomq.contrib.celery import internals
from echomq.contrib.celery.beat import worker_scheduler
from echomq.contrib.celery.broker import BrokerOptions
from echomq.contrib.celery.transport import Transport

__all__ = ["LIMITATIONS", "SUPPORTED", "Limitation", "Problem", "find_problems", "pool_name"]

SUPPORTED: Final = frozenset(
    """
    broker_url broker_read_url broker_write_url broker_transport broker_transport_options broker_use_ssl broker_user
    broker_password broker_pool_limit broker_pool_acquire_timeout broker_connection_timeout
    worker_concurrency worker_pool worker_pool_start_method worker_max_tasks_per_child worker_max_memory_per_child
    worker_disable_prefetch worker_disable_rate_limits worker_deduplicate_successful_tasks
    worker_hijack_root_logger worker_log_color worker_log_datefmt worker_log_format worker_task_log_datefmt
    worker_task_log_format worker_redirect_stdouts worker_redirect_stdouts_level control_exchange
    worker_cancel_long_running_tasks_on_connection_loss
    """.split()  # noqa: SIM905 - a list would take 27 lines
)

_POOLS: Final = {
    "prefork": "prefork",
    "processes": "prefork",
    "threads": "threads",
    "thread": "threads",
    "solo": "solo",
}
_KOMBU_OPTIONS: Final = ("max_retries", "interval_start", "interval_step", "interval_max", "connect_retries_timeout")


class Limitation(NamedTuple):
    """A row of the documentation's table.

    Attributes:
        subject: The settings or the feature.
        advice: What happens instead, or what to do.
        find: Returns the names of whatever an application uses of it.
        is_fatal: Whether the worker refuses to start.
        settings: The settings that it covers.
    """

    subject: str
    advice: str
    find: Callable[[Celery], Iterable[str]]
    is_fatal: bool = False
    settings: tuple[str, ...] = ()


class Problem(NamedTuple):
    """A line of the start-up report."""

    names: list[str]
    advice: str
    is_fatal: bool

    def __str__(self) -> str:
        return f"{'error' if self.is_fatal else 'warning'}: {', '.join(self.names)}: {self.advice}"


def find_problems(celery: Celery) -> list[Problem]:
    """Return everything that is unsupported in an application whose tasks have been imported, errors first."""
    return [Problem(names, row.advice, row.is_fatal) for row in LIMITATIONS if (names := sorted(row.find(celery)))]


def pool_name(pool: Any) -> str | None:
    """Return "prefork", "threads" or "solo" for a value of `worker_pool`, or None if it is another pool."""
    path = pool if isinstance(pool, str) else pool.__module__
    return _POOLS.get(path.removeprefix("celery.concurrency.").partition(":")[0])


def _changed(names: str, advice: str, *, is_fatal: bool = False) -> Limitation:
    """Describe settings that only work with their default values."""
    found = tuple(names.split())

    def find(celery: Celery) -> list[str]:
        defaults = internals.SETTING_DEFAULTS  # Older versions of Celery lack some.
        return [name for name in found if name in defaults and celery.conf[name] != defaults[name]]

    return Limitation(", ".join(f"`{name}`" for name in found), advice, find, is_fatal, found)


def _received(names: str, advice: str) -> Limitation:
    """Describe signals that are not sent as Celery sends them."""

    def find(_celery: Celery) -> list[str]:
        return [f"{name} ({path})" for name in names.split() for path in internals.receivers(getattr(signals, name))]

    return Limitation("Receivers of " + ", ".join(f"`{name}`" for name in names.split()), advice, find)


def _other_transport(celery: Celery) -> list[str]:
    connections = (celery.connection_for_read(), celery.connection_for_write())
    names = {str(item.transport_cls) for item in connections if not _is_echomq(item)}
    return [f"transport {name}" for name in names]


def _unread_tables(celery: Celery) -> list[str]:
    is_default = celery.conf.beat_scheduler == internals.SETTING_DEFAULTS["beat_scheduler"]
    is_enabled = celery.conf.broker_transport_options.get("beat", True)
    return ["django_celery_beat"] if is_default and is_enabled and "django_celery_beat.models" in sys.modules else []


def _own_loop(celery: Celery) -> list[str]:
    return [cls.__name__] if (cls := worker_scheduler(celery)) and internals.has_own_loop(cls) else []


def _is_echomq(connection: Any) -> bool:
    try:
        return issubclass(connection.get_transport_cls(), Transport)
    except (KeyError, ImportError):  # The URL names a transport that is unknown or not installed.
        return False


def _repeated_receivers(celery: Celery) -> Iterable[str]:
    if pool_name(celery.conf.worker_pool) != "prefork" or "repeat_init_signals" in celery.conf.broker_transport_options:
        return ()
    return _received("celeryd_init worker_init celeryd_after_setup", "").find(celery)


def _soft_limits_in_threads(celery: Celery) -> list[str]:
    tasks = celery.tasks.items() if pool_name(celery.conf.worker_pool) in ("threads", "solo") else ()
    return [f"soft_time_limit of {name}" for name, task in tasks if task.soft_time_limit and "celery." not in name]


LIMITATIONS: Final = (
    Limitation(
        "Another transport",
        'Set `broker_transport = "echomq.contrib.celery:Transport"`, and use a URL without `+` in its scheme.',
        _other_transport,
        is_fatal=True,
    ),
    Limitation(
        "The `rpc://` result backend",
        "Use another result backend, such as `redis://` on the same server.",
        lambda celery: ["result_backend rpc://"] if isinstance(celery.backend, RPCBackend) else [],
        is_fatal=True,
    ),
    Limitation(
        "The gevent and eventlet pools, and custom ones",
        'Set `worker_pool` to "prefork", "threads" or "solo".',
        lambda celery: [] if pool_name(celery.conf.worker_pool) else [f"worker_pool {celery.conf.worker_pool}"],
        is_fatal=True,
    ),
    Limitation(
        "`Broadcast` queues, and fanout and headers exchanges",
        "Bind a queue for each receiver to a direct or topic exchange.",
        lambda celery: [
            f"queue {queue.alias or name}"
            for name, queue in celery.amqp.queues.items()
            if queue.exchange and queue.exchange.type not in ("direct", "topic")
        ],
        is_fatal=True,
    ),
    Limitation(
        "A custom `Task.Strategy`, as in celery-batches",
        "Convert the task to a native one, such as a batch task.",
        lambda celery: [f"Strategy of {name}" for name, task in celery.tasks.items() if internals.has_strategy(task)],
        is_fatal=True,
    ),
    _changed("task_protocol", "Use protocol 2, the default.", is_fatal=True),
    _changed("broker_host broker_port broker_vhost", "Put the address into `broker_url`.", is_fatal=True),
    _changed("worker_direct", "Give the worker a queue of its own with `--queues`.", is_fatal=True),
    Limitation(
        "Bootsteps",
        "They do not run. Use `worker_ready` and `worker_shutdown`, or `--health-port` for probes.",
        lambda celery: [f"bootstep {step.name}" for steps in celery.steps.values() for step in steps],
    ),
    Limitation(
        "Custom remote control commands",
        "Sending one raises `NotImplementedError`. Use a task instead.",
        lambda _: [f"command {name}" for name in internals.custom_commands()],
    ),
    _changed("worker_enable_remote_control", "It has no effect: the caller carries out the supported commands."),
    Limitation(
        "Queue arguments, such as `x-max-length` and `x-max-priority`",
        "They have no effect. See `higher_priority_first` and `EchoMQ.limits`.",
        lambda celery: [f"arguments of queue {name}" for name, q in celery.amqp.queues.items() if q.queue_arguments],
    ),
    Limitation(
        "Other `broker_transport_options`, such as `visibility_timeout`",
        "They have no effect. Leases are renewed, timeouts belong in the URL, and `--strict-priority` orders queues.",
        lambda celery: (
            celery.conf.broker_transport_options.keys() - {*BrokerOptions.__struct_fields__, *_KOMBU_OPTIONS}
        ),
    ),
    Limitation(
        "Soft time limits with the threads and solo pools",
        "They have no effect, as in Celery. A hard limit replaces the worker process.",
        _soft_limits_in_threads,
    ),
    Limitation(
        "Receivers of `celeryd_init`, `worker_init`, `celeryd_after_setup`",
        "They also run in each task process. Set the transport option `repeat_init_signals` to choose.",
        _repeated_receivers,
    ),
    Limitation(
        "django-celery-beat without `beat_scheduler`",
        'Workers ignore its tables. Set `beat_scheduler = "django_celery_beat.schedulers:DatabaseScheduler"`.',
        _unread_tables,
    ),
    Limitation(
        "A scheduler that overrides `tick`, as RedBeat does",
        "Workers cannot run it. Keep `celery beat` running.",
        _own_loop,
    ),
    _received("beat_init", "Only `celery beat` sends it."),
    _changed("beat_schedule_filename beat_sync_every", "Not needed: each run is recorded at once, and not in a file."),
    _received("worker_shutting_down", "It is sent once the running tasks have finished."),
    _received("worker_before_create_process", "It is not sent, because task processes are not forks."),
    _changed(
        "worker_send_task_events task_send_sent_event event_queue_expires event_queue_ttl event_queue_prefix"
        " event_queue_exclusive event_queue_durable event_serializer event_exchange",
        "Celery's events are dropped, so Flower shows no tasks. Use `echomq dashboard` and `echomq events`.",
    ),
    _changed(
        "worker_prefetch_multiplier worker_enable_prefetch_count_reduction worker_eta_task_limit",
        "Not needed: only very short tasks are prefetched, and delayed ones wait on the server.",
    ),
    _changed(
        "worker_soft_shutdown_timeout worker_enable_soft_shutdown_on_idle",
        "Use `--shutdown-timeout`.",
    ),
    _changed("worker_state_db", "Not needed: revocations are stored on the server."),
    _changed(
        "broker_connection_retry broker_connection_retry_on_startup broker_connection_max_retries"
        " broker_channel_error_retry broker_failover_strategy broker_heartbeat broker_heartbeat_checkrate",
        "Not needed: workers always reconnect.",
    ),
    _changed(
        "broker_login_method broker_native_delayed_delivery_queue_type worker_detect_quorum_queues control_queue_ttl"
        " control_queue_expires control_queue_exclusive control_queue_durable",
        "They only apply to RabbitMQ.",
    ),
    _changed(
        "worker_agent worker_autoscaler worker_consumer worker_timer worker_timer_precision worker_lost_wait"
        " worker_pool_putlocks worker_pool_restarts worker_proc_alive_timeout",
        "They configure parts of Celery's worker that are not used.",
    ),
)
