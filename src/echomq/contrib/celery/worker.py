"""Loads a Celery application into the processes of `echomq worker`."""

import os
from dataclasses import replace

from celery import Celery
from celery.utils.nodenames import default_nodename

from echomq import EchoMQ, WorkerOptions
from echomq.contrib.celery import internals
from echomq.contrib.celery.broker import BrokerOptions, get_app
from echomq.contrib.celery.jobs import safe_name
from echomq.contrib.celery.runner import Runner
from echomq.worker import CommandLine

__all__ = ["CeleryAdapter"]


class CeleryAdapter:
    """Implements `echomq.worker.AppAdapter` for a Celery application.

    Attributes:
        celery: The Celery application.
        app: The echomq application that its tasks are added to.
        options: The parsed `broker_transport_options`.
        hostname: Celery's name for this worker.
    """

    def __init__(self, celery: Celery) -> None:
        self.celery = celery
        self.hostname: str = default_nodename(None)
        internals.prepare_app(celery, self.hostname)
        self.app = get_app(celery.connection_for_read())
        self.options = BrokerOptions.parse(celery.conf.broker_transport_options)
        self._is_loaded = False

    def load_worker(self, command: CommandLine) -> tuple[EchoMQ, WorkerOptions]:
        """Set up a worker process."""
        self._load()
        for queue in command.queues or ():
            self.app.registry.add_queue(queue)
        concurrency = self.celery.conf.worker_concurrency or os.cpu_count() or 1
        if "concurrency" in command.explicit:
            concurrency = command.options.concurrency
        self._add_services(command)
        return self.app, replace(command.options, concurrency=concurrency, process_pool_size=concurrency)

    def load_task_process(self) -> EchoMQ:
        """Set up a task process."""
        if not self._is_loaded:
            self._load()
        return self.app

    def _add_services(self, command: CommandLine) -> None:
        """Add the lifespans that run in the worker process only."""

    def _load(self) -> None:
        queues = [safe_name(name) for name in self.celery.amqp.queues]
        for queue in queues:
            self.app.registry.add_queue(queue)
        uses_processes = self.celery.conf.worker_pool == "prefork"
        internals.install_tracers(self.celery, self.hostname, may_block=not uses_processes)
        Runner(self.celery, self.hostname).register(self.app, queues[0], uses_processes=uses_processes)
        self._is_loaded = True
