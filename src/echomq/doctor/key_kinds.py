"""One key of each kind that a queue can have, for asking whether a user may use them."""

from typing import Final

from echomq.ids import JobId
from echomq.keys import QueueKeys

__all__ = ["sample_keys"]

_JOB: Final = JobId.from_snowflake(0)
_ANY: Final = "x"


def sample_keys(keys: QueueKeys) -> dict[str, bytes]:
    """Return an example of each kind, by what a person reads: ``emq:{mail}:g:<lane>:pending``.

    Those first that every queue has. A user who may use all of these may use all keys of the queue, unless the access
    list tells jobs, lanes and names apart.
    """
    once = {name: getattr(keys, name) for name in _ONCE}
    others = {
        "job:<id>": keys.job(_JOB),
        "job:<id>:logs": keys.job_logs(_JOB),
        "job:<id>:lock": keys.job_lock(_JOB),
        "job:<id>:result": keys.job_result(_JOB),
        "de:<dedup id>": keys.dedup(_ANY),
        "g:<lane>:pending": keys.lane(_ANY),
        "schedules:<name>": keys.schedule_record(_ANY),
        "repeat:<name>": keys.repeatable(_ANY.encode()),
        "stream:<name>": keys.stream(_ANY.encode()),
        "stream:<name>:archived": keys.stream_archived(_ANY.encode()),
    }
    base = keys.base.decode()
    return {key.decode(): key for key in once.values()} | {base + name: key for name, key in others.items()}


_ONCE: Final = tuple(name for name in QueueKeys.__slots__ if name not in ("_job", "cancels", "events", "queue"))
"""The attributes that are keys, and the base, which calls name as one; `events` and `cancels` are channels."""
