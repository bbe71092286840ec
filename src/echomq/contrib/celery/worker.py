"""Loads a Celery application into the processes of `echomq worker`.

Celery's pool processes are forks, which inherit what the handlers of `celeryd_init` and `worker_init` have set up. A
task process is a fresh interpreter, so it repeats the worker's start-up, including those signals.
"""

import asyncio
import atexit
import logging
import os
import secrets
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, Final

import msgspec
from celery import Celery, signals

from echomq import EchoMQ, WorkerOptions
from echomq.contrib.celery import internals, settings
from echomq.contrib.celery.beat import add_beat
from echomq.contrib.celery.broker import BrokerOptions, get_app
from echomq.contrib.celery.jobs import safe_name
from echomq.contrib.celery.runner import Runner
from echomq.errors import InvalidAppError
from echomq.worker import CommandLine

__all__ = ["CeleryAdapter"]

_LOG: Final = logging.getLogger("echomq.celery")
_STARTUP_VARIABLE: Final = "ECHOMQ_CELERY_STARTUP"
_WARM_SHUTDOWN_TIMEOUT: Final = timedelta(days=7)  # Celery waits for running tasks without a limit.
_FAILOVER_GRACE: Final = timedelta(minutes=15)  # Celery's tasks are not affected by an outage of the broker.
_HEARTBEAT_INTERVAL_S: Final = 2.0


class _Startup(msgspec.Struct, frozen=True):
    """The part of the command line that task processes inherit, through the environment."""

    concurrency: int | None
    queues: list[str]
    log_level: str | None
    has_log_format: bool
    hostname: str
    worker_id: str


@dataclass(eq=False)
class _Worker:
    """The sender of Celery's worker signals, with the attributes of its worker and consumer that receivers read."""

    app: Celery
    hostname: str
    concurrency: int
    pool_cls: Any
    options: dict[str, Any] = field(default_factory=dict)

    @property
    def controller(self) -> "_Worker":
        return self


class CeleryAdapter:
    """Implements `echomq.worker.AppAdapter` for a Celery application. The `load` methods set most attributes.

    Attributes:
        celery: The Celery application.
        hostname: Celery's name for this worker.
        app: The echomq application that its tasks are added to.
        options: The parsed `broker_transport_options`.
        runner: Runs the tasks.
    """

    hostname: str
    app: EchoMQ
    options: BrokerOptions
    runner: Runner

    def __init__(self, celery: Celery) -> None:
        self.celery = celery
        self._worker = _Worker(celery, hostname="", concurrency=0, pool_cls=None)

    def load_worker(self, command: CommandLine) -> tuple[EchoMQ, WorkerOptions]:
        """Set up a worker process.

        Raises:
            InvalidAppError: The application depends on unsupported settings or features.
        """
        startup = _Startup(
            concurrency=command.options.concurrency if "concurrency" in command.explicit else None,
            queues=list(command.queues or ()),
            log_level=command.log_level.upper() if "log_level" in command.explicit else None,
            has_log_format="log_format" in command.explicit,
            hostname=internals.node_name(command.options.name),
            worker_id=secrets.token_hex(8),
        )
        os.environ[_STARTUP_VARIABLE] = msgspec.json.encode(startup).decode()
        self._initialize(startup, is_task_process=False)
        self._report_unsupported()
        has_task_processes = self._pool == "prefork" and "single_process" not in command.explicit
        if self._pool != "threads" and not has_task_processes:
            self._start_pool_process()
        self._register_tasks(startup, may_block=self._pool != "solo")
        self.app.lifespan(self._send_lifetime_signals)
        add_beat(self.celery, self.app)
        return self.app, self._worker_options(command)

    def load_task_process(self) -> EchoMQ:
        """Set up a task process."""
        if not hasattr(self, "runner"):
            startup = msgspec.json.decode(os.environ[_STARTUP_VARIABLE], type=_Startup)
            self._initialize(startup, is_task_process=True)
            self._start_pool_process()
            self._register_tasks(startup, may_block=False)
        return self.app

    @property
    def _pool(self) -> str | None:
        return settings.pool_name(self._worker.pool_cls)

    def _initialize(self, startup: _Startup, *, is_task_process: bool) -> None:
        """Import the tasks, set up logging and send the signals of a starting worker, in Celery's order."""
        celery, worker, conf = self.celery, self._worker, self.celery.conf
        self.hostname = worker.hostname = startup.hostname
        internals.prepare_app(celery, self.hostname)
        self.options = BrokerOptions.parse(conf.broker_transport_options)
        sends_signals = self.options.repeat_init_signals or not is_task_process
        log_level = startup.log_level or "WARNING"  # Celery's default.
        worker.options.update(concurrency=startup.concurrency, queues=startup.queues, loglevel=log_level)
        if sends_signals:
            signals.celeryd_init.send(sender=self.hostname, instance=worker, conf=conf, options=worker.options)
        worker.pool_cls = conf.worker_pool
        default = 1 if self._pool == "solo" else internals.default_concurrency(conf.worker_concurrency)
        worker.concurrency = startup.concurrency or default
        names = {safe_name(name): name for name in celery.amqp.queues}
        celery.amqp.queues.select([names.get(queue, queue) for queue in startup.queues])
        if sends_signals:
            signals.worker_init.send(sender=worker)
        else:
            internals.install_fixups(celery, worker)
        if not startup.has_log_format or signals.setup_logging.receivers:
            redirects = is_task_process and conf.worker_redirect_stdouts
            celery.log.setup(log_level, None, redirects, conf.worker_redirect_stdouts_level)
            if startup.log_level is None:  # Show what the worker does, but nothing for each job.
                logging.getLogger("echomq").setLevel(logging.INFO)
                logging.getLogger("echomq.worker.completed").setLevel(logging.WARNING)
        if sends_signals:
            signals.celeryd_after_setup.send(sender=self.hostname, instance=worker, conf=conf)

    def _report_unsupported(self) -> None:
        problems = settings.find_problems(self.celery)
        report = "".join(f"\n  {problem}" for problem in problems)
        if any(problem.is_fatal for problem in problems):
            raise InvalidAppError(self.celery.main or "celery", f"echomq does not support all that it uses:{report}")
        if problems:
            _LOG.warning("Some of the application's Celery settings and features behave differently:%s", report)

    def _start_pool_process(self) -> None:
        self.celery.loader.init_worker_process()
        signals.worker_process_init.send(sender=self.hostname)
        atexit.register(signals.worker_process_shutdown.send, sender=self.hostname, pid=os.getpid(), exitcode=0)

    def _register_tasks(self, startup: _Startup, *, may_block: bool) -> None:
        self.app = get_app(self.celery.connection_for_read())
        if self.options.at_least_once:
            for task in self.celery.tasks.values():
                task.acks_late = task.reject_on_worker_lost = True
        queues = [safe_name(name) for name in self.celery.amqp.queues.consume_from]
        for queue in queues:
            self.app.registry.add_queue(queue)
        internals.install_tracers(self.celery, self.hostname, may_block=may_block)
        rate_scope = "" if self.options.global_rate_limits else f".{startup.worker_id}"
        self.runner = Runner(self.celery, self.app, self._worker, rate_scope)
        self.runner.register(queues[0], "process" if self._pool == "prefork" else "thread")

    def _worker_options(self, command: CommandLine) -> WorkerOptions:
        """Take the settings that the command line leaves open from Celery's configuration."""
        conf, concurrency = self.celery.conf, self._worker.concurrency
        configured: dict[str, Any] = {
            "concurrency": concurrency,
            "process_pool_size": concurrency if self._pool == "prefork" else None,
            "max_jobs_per_child": conf.worker_max_tasks_per_child or None,
            "max_process_memory_bytes": int((conf.worker_max_memory_per_child or 0) * 1024) or None,
            "max_prefetch": 0 if conf.get("worker_disable_prefetch") else command.options.max_prefetch,
            "shutdown_timeout": _WARM_SHUTDOWN_TIMEOUT.total_seconds(),
        }
        if self.options.app is None:  # Native tasks may rely on being stopped when their lease expires.
            configured["failover_grace"] = _FAILOVER_GRACE.total_seconds()
        defaults = {name: value for name, value in configured.items() if name not in command.explicit}
        return replace(command.options, name=self.hostname, **defaults)

    async def _send_lifetime_signals(self) -> AsyncIterator[None]:
        """Send the signals from threads, where their receivers can block and use the Django ORM."""

        async def send_heartbeats() -> None:
            while signals.heartbeat_sent.receivers:
                await asyncio.to_thread(signals.heartbeat_sent.send, sender=self._worker)
                await asyncio.sleep(_HEARTBEAT_INTERVAL_S)

        await asyncio.to_thread(signals.worker_ready.send, sender=self._worker)
        heartbeats = asyncio.create_task(send_heartbeats())
        try:
            yield
        finally:
            heartbeats.cancel()
            await asyncio.to_thread(self._shut_down)

    def _shut_down(self) -> None:
        signals.worker_shutting_down.send(sender=self.hostname, sig="SIGTERM", how="Warm", exitcode=0)
        self.celery.loader.shutdown_worker()
        signals.worker_shutdown.send(sender=self._worker)
