# Generated from publisher_aio.py by tools/generate_sync.py. Do not edit.
"""Publish life-cycle events, such as `enqueued`, on the pub/sub channel of a job's queue.

If an application has enabled events, its producers and workers call this after the server has confirmed the change that
an event describes. The job has already changed by then, so a failure to publish only loses the event.
"""

import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from echomq._utils.log_throttle import LogThrottle
from echomq.engine.session.runner_sync import SyncCallRunner, run_or_raise
from echomq.errors import EchoMQError
from echomq.protocol import Duplicate, Enqueued, Scheduled
from echomq.protocol.events import EventType, encode_event
from echomq.protocol.keys import LaneName, QueueKeys
from echomq.protocol.monitoring.calls import publish_events
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.serialization.envelope import peek_task_name

_log: Final = logging.getLogger("echomq.events")
_log_throttle: Final = LogThrottle(initial=16, maximum=10_000)


def publish(runner: SyncCallRunner, messages: Mapping[QueueKeys, Sequence[bytes]]) -> None:
    """Publish the messages of each queue in one round trip. A failure is logged, and is not retried or raised."""
    calls = [
        publish_events(keys, batch[start : start + MAX_BATCH_SIZE])
        for keys, batch in messages.items()
        for start in range(0, len(batch), MAX_BATCH_SIZE)
    ]
    try:
        run_or_raise(runner, calls)
    except EchoMQError as error:
        _log.log(_log_throttle.level(type(error).__name__), "Failed to publish events, dropping them: %s", error)


def publish_enqueued(
    runner: SyncCallRunner,
    jobs: Iterable[tuple[QueueKeys, Enqueued | Scheduled | Duplicate, bytes, LaneName | None]],
) -> None:
    """Publish `enqueued` for jobs given as their queue, the server's reply, payload and lane. Skips duplicates."""
    messages: dict[QueueKeys, list[bytes]] = {}
    for keys, verdict, payload, lane in jobs:
        if not isinstance(verdict, Duplicate):
            state = "scheduled" if isinstance(verdict, Scheduled) else "pending"
            message = encode_event(
                EventType.ENQUEUED, verdict.job_id, task=peek_task_name(payload), lane=lane, state=state
            )
            messages.setdefault(keys, []).append(message)
    publish(runner, messages)
