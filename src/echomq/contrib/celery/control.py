"""Makes `revoke`, `inspect scheduled` and `inspect reserved` cover the tasks that wait on the server.

A stock Celery worker keeps prefetched and delayed tasks in memory, and these commands only act on that memory. With
echomq, such tasks stay on the server as jobs. The process that sends a revocation therefore also stores it on the
server (`store_revocation`), and workers add the server's jobs to their listings (`extend_inspect_commands`).
"""

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final

from celery import Celery, states
from celery.backends.base import DisabledBackend
from celery.exceptions import NotRegistered
from kombu.exceptions import ContentDisallowed, DecodeError
from kombu.utils.functional import maybe_list

from echomq import EchoMQ
from echomq._utils.errors import NoPermissionError
from echomq.client import ListedJob
from echomq.contrib.celery import internals
from echomq.contrib.celery.broker import safe_name
from echomq.contrib.celery.jobs import decode_message, list_jobs
from echomq.contrib.celery.revocation import id_markers, revoke, stamp_markers

_LOG: Final = logging.getLogger("echomq.celery")
_UNSTARTED_STATES: Final = (states.PENDING, states.RECEIVED, states.RETRY, states.REJECTED)
_MAX_LISTED_TASKS: Final = 1000
_ETA_PRIORITY: Final = 6  # The priority that Celery's timer gives to tasks with an ETA, which `inspect` shows.


def store_revocation(app: EchoMQ, find_celery: Callable[[], Celery], command: Mapping[str, Any]) -> None:
    """If a remote control message revokes tasks, store the revocation, so that it applies even if no worker runs."""
    method, arguments = command.get("method"), command.get("arguments", {})
    if method in ("revoke", "terminate"):
        revoke(app, id_markers(task_ids := set(maybe_list(arguments["task_id"]) or ())))
        _store_revoked_states(app, find_celery().backend, task_ids)
    elif method == "revoke_by_stamped_headers":
        if isinstance(headers := arguments["headers"], list):  # From the command line.
            headers = dict(header.split("=", 1) for header in headers)
        revoke(app, stamp_markers(app, headers))


def _store_revoked_states(app: EchoMQ, backend: Any, task_ids: set[str]) -> None:
    """Set the state of the tasks that have not started to `REVOKED` in the result backend.

    Their chords are only updated, and `task_revoked` is only sent, when a worker claims and discards their jobs.
    """
    if isinstance(backend, DisabledBackend):
        return
    # Leave out the tasks that a worker has claimed. The `external_id` of a job is its Celery task id.
    for queue in app.inspector().queues():
        with suppress(NoPermissionError):
            task_ids -= {job.record.external_id for job in list_jobs(app, queue, "active")}
    for task_id in task_ids:
        try:
            if backend.get_state(task_id) in _UNSTARTED_STATES:
                backend.mark_as_revoked(task_id, "revoked")
        except Exception as error:
            _LOG.warning("Revoked task %s, but failed to store its state: %s", task_id, error)


def extend_inspect_commands() -> None:
    """Have `inspect scheduled` and `inspect reserved` include the tasks that Celery would hold in memory."""

    def scheduled(consumer: Any) -> Iterator[dict[str, Any]]:
        for job, request in islice(_list_requests(consumer, "scheduled"), _MAX_LISTED_TASKS):
            eta = request.eta or job.due_at
            yield {"eta": eta and eta.isoformat(), "priority": _ETA_PRIORITY, "request": request.info()}

    def reserved(consumer: Any) -> Iterator[dict[str, Any]]:
        limit = min(consumer.initial_prefetch_count or _MAX_LISTED_TASKS, _MAX_LISTED_TASKS)
        return (request.info() for _, request in islice(_list_requests(consumer, "pending"), limit))

    internals.extend_listing("scheduled", scheduled)
    internals.extend_listing("reserved", reserved)


def _list_requests(consumer: Any, state: str) -> Iterator[tuple[ListedJob, Any]]:
    """Yield each job in one state with its Celery `Request`, for the queues that this worker reports on.

    Every worker replies to `inspect`. To list each task once, only the worker whose name sorts first among the workers
    of a queue reports on that queue.
    """
    if (transport := consumer.conninfo.transport).driver_name != "echomq":
        return
    workers, build = transport.app.inspector().workers(), partial(internals.build_request, consumer)
    workers = [other for other in workers if other.state != "starting"]  # A starting worker cannot reply yet.
    taken = {queue for other in workers if other.name and other.name < consumer.hostname for queue in other.queues}
    for queue in sorted({safe_name(queue.name) for queue in consumer.task_consumer.queues} - taken):
        for job in list_jobs(transport.app, queue, state):
            with suppress(NotRegistered, ContentDisallowed, DecodeError):
                yield job, build(internals.build_message(consumer, decode_message(job.record.arguments or {})))
