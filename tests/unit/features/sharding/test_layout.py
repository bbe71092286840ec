"""Shard names, their slots, and routing."""

from collections import Counter
from math import ceil

import pytest

from echomq.errors import InvalidNameError
from echomq.features.sharding.layout import ShardLayout, job_shard, merge_schedule_pages
from echomq.protocol.ids import JobId
from echomq.protocol.keys import MAX_SHARDS, QueueKeys, check_queue, key_slot
from echomq.protocol.schedules.records import ScheduleCursor, SchedulePage, StoredSchedule

NAMES = [f"queue-{number}" for number in range(40)]


def busiest(queue: str, shards: int, primaries: int) -> int:
    """Return the most shards on one of several primaries with equal, contiguous slot ranges."""
    slots = [key_slot(QueueKeys(queue, None, shard).base) for shard in range(shards)]
    return max(Counter(int((slot + 0.5) * primaries / 16384) for slot in slots).values())


def test_any_count_is_spread_as_evenly_as_possible_over_three_primaries() -> None:
    for shards in range(1, 25):
        assert {busiest(queue, shards, 3) for queue in NAMES} == {ceil(shards / 3)}


@pytest.mark.parametrize("primaries", [2, 4, 6, 12])
def test_twelve_shards_divide_evenly(primaries: int) -> None:
    assert {busiest(queue, 12, primaries) for queue in NAMES} == {12 // primaries}


def test_names_and_routing_match_the_protocol_reference() -> None:
    assert [QueueKeys("emails", None, shard).wire_name for shard in range(4)] == [
        "emails",
        "emails.shard1..46",
        "emails.shard2..106",
        "emails.shard3..131",
    ]
    job_id = JobId.parse("JOB0NgWefAEJfs")
    assert (job_shard(job_id, None, 12), job_shard(job_id, "acme", 12)) == (11, 2)


@pytest.mark.parametrize("namespace", [None, "shop"])
@pytest.mark.parametrize("queue", ["mail", "a.", ".a", "mail.shard1"])
def test_shard_is_recognized_from_its_keys(queue: str, namespace: str | None) -> None:
    for shard in (0, 1, 17, MAX_SHARDS - 1):
        keys = QueueKeys.from_key(QueueKeys(queue, namespace, shard).pending)
        assert (keys.queue, keys.namespace, keys.shard) == (queue, namespace, shard)


def test_shard_name_is_neither_a_queue_nor_a_namespaced_queue() -> None:
    name = QueueKeys("mail", None, 1).wire_name
    namespace, _, queue = name.partition("..")
    with pytest.raises(InvalidNameError):
        check_queue(name)
    with pytest.raises(InvalidNameError):
        QueueKeys(queue, namespace)


def test_name_must_leave_room_for_the_shard() -> None:
    with pytest.raises(InvalidNameError):
        QueueKeys("q" * 125, None, 1)


@pytest.mark.parametrize("count", [3, 8, 12])
def test_consecutive_ids_are_spread_evenly(count: int) -> None:
    layout = ShardLayout([QueueKeys("mail", None, shard) for shard in range(count)])
    ids = [JobId.from_snowflake((1 << 50) + sequence) for sequence in range(4000)]
    sizes = Counter(layout.for_job(job_id, None) for job_id in ids)
    assert max(sizes.values()) < 1.2 * len(ids) / count


def test_merged_schedule_page_ends_where_a_shard_was_cut_short() -> None:
    a, b, c = (StoredSchedule(name=name, next_at_ms=at, trigger=None, payload=None) for at, name in enumerate("abc"))
    cursor = ScheduleCursor(b"1", b"b")
    page = merge_schedule_pages([SchedulePage((b,), 0, cursor), SchedulePage((a, c), 0, None)], 10)
    assert (page.schedules, page.after) == ((a, b), cursor)
