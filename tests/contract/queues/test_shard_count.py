"""`shard_count`: the stored shard count of a queue."""

from collections.abc import Callable

import pytest

from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import enqueue, enqueue_in, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import glimit, gpause, gweight
from echomq.protocol.queues.calls import pause, shard_count
from echomq.protocol.queues.records import ShardCount
from tests.support.case import Case

JOB = JobId.parse("JOB0NgWefAEJfs")
USES: dict[str, Callable[[QueueKeys], Call[object]]] = {
    "pending job": lambda keys: enqueue(keys, JOB, b"x"),
    "job in a lane": lambda keys: genqueue(keys, JOB, b"x", lane="acme"),
    "delayed job": lambda keys: enqueue_in(keys, JOB, b"x", delay_ms=1000),
    "paused queue": pause,
    "paused lane": lambda keys: gpause(keys, "acme"),
    "lane limit": lambda keys: glimit(keys, "acme", 1),
    "lane weight": lambda keys: gweight(keys, "acme", 2),
}


def test_first_count_is_never_replaced(case: Case) -> None:
    run, keys = case.body.run, case.keys
    assert run(shard_count(keys, count=3)) == ShardCount(3, is_in_use=False)
    assert [run(shard_count(keys, count=count)).count for count in (6, 2, None)] == [3, 3, 3]


@pytest.mark.parametrize("use", USES)
def test_jobs_and_settings_mark_a_shard_as_in_use(case: Case, use: str) -> None:
    assert case.body.run(shard_count(case.keys)) == ShardCount(None, is_in_use=False)
    case.body.run(USES[use](case.keys))
    assert case.body.run(shard_count(case.keys)) == ShardCount(None, is_in_use=True)
