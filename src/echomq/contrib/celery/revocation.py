"""Stores Celery's revocations on the server, where they outlast the workers.

Stock Celery keeps the revoked task ids in each worker's memory. Here, the process that revokes a task adds a *marker*
to a set on the server, which also records each marker's age. A marker is `id <task id>`, or `stamp <hash>` for a
revocation by a stamped header. A worker looks up a task's markers before it runs the task.

That lookup would cost a round trip for each task, even in applications that never revoke. A *flag* on the server
therefore says whether there have been revocations, and workers cache the flag for half a second. After setting the
flag, `revoke` sleeps until those caches have expired, so no revoked task starts once `revoke` has returned.
"""

import hashlib
import math
import time
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Final

from kombu.utils.functional import maybe_list

from echomq import EchoMQ
from echomq.contrib.celery.jobs import decode_message

EXPORTED: Final = "exported to another broker"
"""The reason with which `migration.py` cancels a job that it has copied. Its task is not reported as revoked."""
REPORTED: Final = "celery.revoked.reported"
"""The set of markers for the jobs whose revocation has been reported to Celery."""

_REVOKED: Final = "celery.revoked"
_FLAGS: Final = "celery.flags"
_HAS_REVOCATIONS: Final = "revocations"
_CACHE_TTL_S: Final = 0.5
_WINDOW_S: Final = 7 * 86_400
"""A revocation applies to the jobs that are enqueued until this long after it, however late they run."""


def id_markers(task_ids: Iterable[object]) -> list[str]:
    """Return the markers that revoke tasks by their ids."""
    return [f"id {task_id}" for task_id in task_ids]


def stamp_markers(app: EchoMQ, stamps: Mapping[str, Any]) -> list[str]:
    """Return the markers that revoke tasks by their stamps. Each header has one value or a list.

    With encryption, a stamp is hashed with a secret. While encryption is being turned on or off, `keyring.hash`
    returns both forms, joined by `+`, and each form gets a marker.
    """
    texts = [f"{header}={value}" for header, values in stamps.items() for value in maybe_list(values) or ()]
    digests = [hashlib.sha256(text.encode()).hexdigest()[:32] for text in texts]
    return [f"stamp {form}" for digest in digests for form in app.registry.keyring.hash(digest).split("+")]


def revoke(app: EchoMQ, markers: list[str]) -> None:
    """Keep the tasks that these markers match from starting."""
    shared = app.shared()
    shared.add_markers(_REVOKED, markers)
    if (age := shared.get_markers(_FLAGS, [_HAS_REVOCATIONS]).get(_HAS_REVOCATIONS, math.inf)) > _WINDOW_S:
        shared.add_markers(_FLAGS, [_HAS_REVOCATIONS])
        age = 0
    time.sleep(max(_CACHE_TTL_S - age, 0))


def is_revoked(app: EchoMQ, enqueued_at: datetime | None, arguments: Mapping[str, str]) -> bool:
    """Return whether the job with these arguments must not start."""
    ages = app.shared().get_markers(_REVOKED, _markers_of(app, arguments))
    return any(age <= _max_age(enqueued_at) for age in ages.values())


class RevocationChecker:
    """An asynchronous `is_revoked` that only looks up a job if the application revokes at all."""

    def __init__(self, app: EchoMQ) -> None:
        self._app = app
        self._shared = app.ashared()
        self._cached_flag = (-math.inf, math.inf)  # When the flag was read, and its age at that time.

    async def is_revoked(self, enqueued_at: datetime | None, arguments: Mapping[str, str]) -> bool:
        """Return whether the job with these arguments must not start."""
        read_at, flag_age = self._cached_flag
        if (now := time.monotonic()) - read_at >= _CACHE_TTL_S:
            flag_age = (await self._shared.get_markers(_FLAGS, [_HAS_REVOCATIONS])).get(_HAS_REVOCATIONS, math.inf)
            self._cached_flag = now, flag_age
        # `revoke` renews the flag only once per window, so the newest marker can be up to a window younger than the
        # flag. If even such a marker would be too old for this job, skip the lookup.
        if flag_age > (max_age := _max_age(enqueued_at)) + _WINDOW_S:
            return False
        ages = await self._shared.get_markers(_REVOKED, _markers_of(self._app, arguments))
        return any(age <= max_age for age in ages.values())


def _max_age(enqueued_at: datetime | None) -> float:
    """Return the age of the oldest marker that applies to a job: the job's own age plus `_WINDOW_S`."""
    return time.time() - (enqueued_at.timestamp() if enqueued_at else 0) + _WINDOW_S


def _markers_of(app: EchoMQ, arguments: Mapping[str, str]) -> list[str]:
    headers = decode_message(arguments)["headers"]
    return id_markers([headers["id"]]) + stamp_markers(app, headers.get("stamps") or {})
