"""Makes `revoke`, `inspect scheduled` and `inspect reserved` cover tasks that wait on the server, not in a worker."""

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
_ETA_PRIORITY: Final = 6  # In Celery's timer.


def store_revocation(app: EchoMQ, find_celery: Callable[[], Celery], command: Mapping[str, Any]) -> None:
    """If a control message revokes tasks, store that, so that it needs no running worker."""
    method, arguments = command.get("method"), command.get("arguments", {})
    if method in ("revoke", "terminate"):
        revoke(app, id_markers(task_ids := set(maybe_list(arguments["task_id"]) or ())))
        _store_revoked_states(app, find_celery().backend, task_ids)
    elif method == "revoke_by_stamped_headers":
        if isinstance(headers := arguments["headers"], list):  # From the command line.
            headers = dict(header.split("=", 1) for header in headers)
        revoke(app, stamp_markers(app, headers))


def _store_revoked_states(app: EchoMQ, backend: Any, task_ids: set[str]) -> None:
    """Show waiting tasks as revoked at once. Their chords and `task_revoked` follow when they are discarded."""
    if isinstance(backend, DisabledBackend):
        return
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
    """Yield the tasks in one state. Of the workers of a queue, only the first by name does, so each is listed once."""
    if (transport := consumer.conninfo.transport).driver_name != "echomq":
        return
    workers, build = transport.app.inspector().workers(), partial(internals.build_request, consumer)
    workers = [other for other in workers if other.state != "starting"]  # Those cannot reply yet.
    taken = {queue for other in workers if other.name and other.name < consumer.hostname for queue in other.queues}
    for queue in sorted({safe_name(queue.name) for queue in consumer.task_consumer.queues} - taken):
        for job in list_jobs(transport.app, queue, state):
            with suppress(NotRegistered, ContentDisallowed, DecodeError):
                yield job, build(internals.build_message(consumer, decode_message(job.record.arguments or {})))
