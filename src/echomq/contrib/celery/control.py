"""Answers Celery's remote control commands in the calling process, from what is stored on the server.

Workers do not take part, so a revocation needs no running worker, and a busy one does not delay a health check.
"""

import logging
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from celery import Celery, states
from celery.backends.base import DisabledBackend
from kombu import Exchange, Queue
from kombu.exceptions import DecodeError
from kombu.matcher import match
from kombu.serialization import loads
from kombu.utils.functional import maybe_list

from echomq import EchoMQ
from echomq.client import RunningJob, WorkerInfo
from echomq.contrib.celery import internals
from echomq.contrib.celery.jobs import RawMessage, safe_name
from echomq.contrib.celery.revocation import Revocations, active_jobs, id_markers, stamp_markers

__all__ = ["run_command"]

_LOG: Final = logging.getLogger("echomq.celery")
_COMMANDS: Final = "ping", "active", "registered", "active_queues", "revoke", "terminate", "revoke_by_stamped_headers"
_UNSTARTED_STATES: Final = (states.PENDING, states.RECEIVED, states.RETRY, states.REJECTED)
_REPORT_TIMEOUT_S: Final = 2.5  # Workers report every two seconds.
_POLL_INTERVAL_S: Final = 0.1


def run_command(app: EchoMQ, celery: Celery, command: Mapping[str, Any]) -> dict[str, Any]:
    """Carry out the body of a control message, and return the replies by node name."""
    if (method := command["method"]) not in _COMMANDS:
        raise NotImplementedError(
            f"echomq does not support Celery's remote control command {method!r}, only {', '.join(_COMMANDS)}."
            " Use the `echomq` command or the dashboard instead. See docs/how-to/celery.md."
        )
    replies: dict[str, Any] = getattr(_Commands(app, celery, command), method)(**command["arguments"])
    return replies


class _Commands:
    """One method per command, with the arguments that Celery sends."""

    def __init__(self, app: EchoMQ, celery: Celery, command: Mapping[str, Any]) -> None:
        self._app = app
        self._celery = celery
        self._command = command

    def ping(self) -> dict[str, Any]:
        return self._for_each_node(lambda _: {"ok": "pong"})

    def registered(self, taskinfoitems: Iterable[str] | None = None, *, builtins: bool = False) -> dict[str, Any]:
        tasks = {safe_name(name): task for name, task in self._celery.tasks.items()}

        def describe(name: str) -> str:
            task, items = tasks.get(name), taskinfoitems or ("exchange", "routing_key", "rate_limit")
            details = " ".join(f"{item}={value}" for item in items if (value := getattr(task, item, None)) is not None)
            return (task.name if task else name) + (f" [{details}]" if details else "")

        def list_tasks(workers: list[WorkerInfo]) -> list[str]:
            names = {name for worker in workers for name in worker.tasks}
            return sorted(describe(name) for name in names if builtins or not name.startswith("celery."))

        return self._for_each_node(list_tasks)

    def active_queues(self) -> dict[str, Any]:
        queues = {safe_name(name): queue for name, queue in self._celery.amqp.queues.items()}
        return self._for_each_node(
            lambda workers: [
                (queues.get(name) or Queue(name, Exchange(name), name)).as_dict(recurse=True)
                for name in sorted({name for worker in workers for name in worker.queues})
            ]
        )

    def active(self, *, safe: bool | None = False) -> dict[str, Any]:
        """List the jobs that the server has leased. Only reports say to whom, so wait for those that are missing."""
        messages = {job.job_id: message for job, message in active_jobs(self._app)}
        deadline = time.monotonic() + _REPORT_TIMEOUT_S
        while messages and time.monotonic() < deadline:
            if messages.keys() <= {job.job_id for worker in self._app.inspector().workers() for job in worker.jobs}:
                break
            time.sleep(_POLL_INTERVAL_S)
        return self._for_each_node(
            lambda workers: [
                self._describe_request(worker, job, messages[job.job_id], safe=bool(safe))
                for worker in workers
                for job in worker.jobs
                if job.job_id in messages
            ]
        )

    def _describe_request(self, worker: WorkerInfo, job: RunningJob, message: RawMessage, *, safe: bool) -> Any:
        headers, properties = message["headers"], message["properties"]
        args, kwargs = headers["argsrepr"], headers["kwargsrepr"]
        if not safe and not headers.get("compression") and message["content-type"] == "application/json":
            with suppress(DecodeError):
                args, kwargs, _ = loads(message["body"], "application/json", message["content-encoding"])
        delivery = {"priority": properties.get("priority"), "redelivered": job.attempt > 1}
        return {
            "id": headers["id"],
            "name": headers.get("shadow") or headers["task"],
            "args": args,
            "kwargs": kwargs,
            "type": headers["task"],
            "hostname": worker.name,
            "time_start": job.started_at.timestamp(),
            "acknowledged": not getattr(self._celery.tasks.get(headers["task"]), "acks_late", False),
            "delivery_info": properties.get("delivery_info", {}) | delivery,
            "worker_pid": worker.pid,
        }

    def revoke(self, task_id: Any, *, terminate: bool = False, signal: Any = None, **_: Any) -> dict[str, Any]:
        task_ids = set(maybe_list(task_id) or ())
        terminated = self._revoke(id_markers(task_ids), terminate=terminate, signal_name=signal)
        self._store_revoked_states(task_ids)
        if terminate:
            return self._acknowledge(f"terminate: {', '.join(sorted(terminated)) or 'tasks unknown'}")
        return self._acknowledge(f"tasks {task_ids} flagged as revoked")

    def terminate(self, signal: Any, task_id: Any) -> dict[str, Any]:
        return self.revoke(task_id, terminate=True, signal=signal)

    def revoke_by_stamped_headers(
        self, headers: Any, *, terminate: bool = False, signal: Any = None, **_: Any
    ) -> dict[str, Any]:
        if isinstance(headers, list):  # From the command line.
            headers = dict(header.split("=", 1) for header in headers)
        terminated = self._revoke(stamp_markers(headers), terminate=terminate, signal_name=signal)
        if terminate:
            return self._acknowledge(f"headers {headers} {'revoked' if terminated else 'were not terminated'}")
        return self._acknowledge(f"headers {headers} flagged as revoked, but not terminated")

    def _revoke(self, markers: list[str], *, terminate: bool, signal_name: Any) -> set[str]:
        number, revocations = internals.signal_number(signal_name or signal.SIGTERM), Revocations(self._app)
        revocations.add(markers)
        return revocations.terminate(markers, number) if terminate else set()

    def _store_revoked_states(self, task_ids: set[str]) -> None:
        """Show waiting tasks as revoked at once. Their chords and `task_revoked` follow when they are discarded."""
        if isinstance(backend := self._celery.backend, DisabledBackend):
            return
        for task_id in task_ids - {job.external_id for job, _ in active_jobs(self._app)}:
            try:
                if backend.get_state(task_id) in _UNSTARTED_STATES:
                    backend.mark_as_revoked(task_id, "revoked")
            except Exception as error:
                _LOG.warning("Revoked task %s, but failed to store its state: %s", task_id, error)

    def _acknowledge(self, text: str) -> dict[str, Any]:
        """Reply in the name of each worker. The command has taken effect even if there is none."""
        if not self._command.get("reply_to"):
            return {}
        return self._for_each_node(lambda _: {"ok": text}) or {"echomq": {"ok": text}}

    def _for_each_node(self, answer: Callable[[list[WorkerInfo]], Any]) -> dict[str, Any]:
        """Answer for each node that the command addresses. The worker processes of one host share a name."""
        nodes = defaultdict(list)
        for worker in self._app.inspector().workers():
            if worker.name is not None and self._is_addressed(worker.name):
                nodes[worker.name].append(worker)
        return {name: answer(workers) for name, workers in nodes.items()}

    def _is_addressed(self, name: str) -> bool:
        destination, pattern, matcher = map(self._command.get, ("destination", "pattern", "matcher"))
        if destination:
            return name in destination
        return not (pattern and matcher) or bool(match(name, pattern, matcher))
