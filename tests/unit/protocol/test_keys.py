"""Key names, name validation and cluster slots."""

import re
from collections.abc import Callable
from http import HTTPMethod, HTTPStatus
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq._utils.errors import InvalidIdError
from echomq.errors import InvalidNameError
from echomq.protocol.ids import BrandedId, JobId
from echomq.protocol.keys import (
    NODE_OWNERS_KEY,
    NODES_KEY,
    VERSION_KEY,
    LaneName,
    QueueKeys,
    check_dedup_id,
    check_lane,
    check_queue,
    key_slot,
    lane_name,
)

JOB = JobId.parse("JOB0JZGkP8smrw")

FIXED_KEYS = {
    "base": b"",
    "pending": b"pending",
    "active": b"active",
    "schedule": b"schedule",
    "schedules": b"schedules",
    "dead": b"dead",
    "meta": b"meta",
    "metrics_completed": b"metrics:completed",
    "metrics_completed_data": b"metrics:completed:data",
    "metrics_failed": b"metrics:failed",
    "metrics_failed_data": b"metrics:failed:data",
    "limiter": b"limiter",
    "repeat": b"repeat",
    "flow_outbox": b"flow:outbox",
    "events": b"events",
    "cancels": b"cancels",
    "controls": b"controls",
    "notices": b"notices",
    "ring": b"ring",
    "paused": b"paused",
    "group_limit": b"glimit",
    "group_active": b"gactive",
    "group_weight": b"gweight",
    "unique": b"unique",
    "wake": b"wake",
    "history": b"history",
    "backlog": b"backlog",
    "resent": b"resent",
    "group_backlog": b"gbacklog",
    "lua_only": b"lua_only",
    "barrier": b"barrier",
    "workflows": b"workflows",
    "lanes": b"lanes",
    "share": b"share",
    "share_line": b"share:line",
    "share_idle": b"share:idle",
    "fresh_next": b"fresh_next",
    "watch": b"watch",
    "group_rate": b"grate",
    "group_defaults": b"gdefaults",
    "group_pauses": b"gpauses",
    "throttled": b"throttled",
    "gates": b"gates",
    "gate_lanes": b"gate_lanes",
    "gate_pauses": b"gate_pauses",
    "gate_rules": b"gate_rules",
    "bucket": b"bucket",
}


@pytest.mark.parametrize(("name", "suffix"), FIXED_KEYS.items())
def test_fixed_key_names(name: str, suffix: bytes) -> None:
    assert getattr(QueueKeys("mail.eu"), name) == b"emq:{mail.eu}:" + suffix


def test_table_covers_every_fixed_key() -> None:
    assert set(QueueKeys.__slots__) - {"queue", "namespace", "shard", "wire_name", "_job_prefix"} == set(FIXED_KEYS)


def test_parameterized_key_names() -> None:
    keys = QueueKeys("q")
    assert keys.job(JOB) == b"emq:{q}:job:JOB0JZGkP8smrw"
    assert keys.job_logs(JOB) == b"emq:{q}:job:JOB0JZGkP8smrw:logs"
    assert keys.job_lock(JOB) == b"emq:{q}:job:JOB0JZGkP8smrw:lock"
    assert keys.job_result(JOB) == b"emq:{q}:job:JOB0JZGkP8smrw:result"
    assert keys.done("me:1") == b"emq:{q}:done:me:1"
    assert keys.dedup("order-7") == b"emq:{q}:de:order-7"
    assert keys.lane("acme-eu") == b"emq:{q}:g:acme-eu:pending"
    assert keys.lane(BrandedId.parse("PRT0KHTOWnGLuC")) == b"emq:{q}:g:PRT0KHTOWnGLuC:pending"
    assert keys.schedule_record("mail:nightly") == b"emq:{q}:schedules:mail:nightly"
    assert keys.repeatable(b"nightly") == b"emq:{q}:repeat:nightly"
    assert keys.stream(b"s") == b"emq:{q}:stream:s"
    assert keys.stream_archived(b"s") == b"emq:{q}:stream:s:archived"


@pytest.mark.parametrize("job", ["JOB0JZGkP8smrw", b"JOB0JZGkP8smrw", BrandedId.parse("PRT0KHTOWnGLuC"), None, 7])
def test_job_key_requires_a_job_id(job: JobId) -> None:
    with pytest.raises(InvalidIdError, match=r"JobId\.parse"):
        QueueKeys("q").job(job)


@pytest.mark.parametrize("name", ["a", "A.b_c-9", "q" * 128, "123", "emq2"])
def test_accepts_valid_queue_name(name: str) -> None:
    assert check_queue(name) == name


BAD_NAMES = ["", "a:b", "a:b:c", "{x}", "a b", "a\n", "\n", "é", "a\x00b", "a/b", "q" * 300]


@pytest.mark.parametrize("name", [*BAD_NAMES, "emq", "a..b", "a@b", "a+b", "q" * 129])
def test_rejects_invalid_queue_name(name: str) -> None:
    with pytest.raises(InvalidNameError, match=r"queue name.* 1 to 128 characters"):
        QueueKeys(name)


@pytest.mark.parametrize("name", [*BAD_NAMES, "a@b", "q" * 256])
def test_rejects_invalid_dedup_id(name: str) -> None:
    with pytest.raises(InvalidNameError, match=r"dedup id.* 1 to 255 characters"):
        check_dedup_id(name)


@pytest.mark.parametrize("name", ["", "{x}", "a b", "a\n", "a\x00b", "a*", "$(a)", "a\u202eb", "\ud800", "q" * 129])
def test_rejects_invalid_lane_name(name: str) -> None:
    with pytest.raises(InvalidNameError, match=r"lane name.* 1 to 128 .*use an id"):
        check_lane(name)


@pytest.mark.parametrize(
    ("check", "expected"),
    [
        (check_queue, "queue name must be a str"),
        (check_dedup_id, "dedup id must be a str"),
        (check_lane, "lane name must be a str, int or UUID"),
    ],
)
@pytest.mark.parametrize("name", [True, 1.5, None, b"raw"])
def test_non_string_name_error_states_the_type(check: Callable[[object], object], expected: str, name: object) -> None:
    with pytest.raises(InvalidNameError) as caught:
        check(name)
    assert str(caught.value) == f"{expected}, not {type(name).__name__}"


@pytest.mark.parametrize(
    "name", ["acme-eu", "a@b.example", "x+y", "shop.example:42", "org/team=1", "münchen", "PRT0KHTOWnGLuC", "q" * 128]
)
def test_accepts_valid_lane_name(name: str) -> None:
    assert check_lane(name) == name.encode()


@pytest.mark.parametrize(
    ("lane", "expected"),
    [
        (0, "0"),
        (-42, "-42"),
        (UUID(int=10), "00000000-0000-0000-0000-00000000000a"),
        (HTTPStatus.OK, "200"),
        (HTTPMethod.GET, "GET"),
    ],
)
def test_converts_primary_keys_and_choices_to_lane_names(lane: LaneName, expected: str) -> None:
    assert (lane_name(lane), type(lane_name(lane))) == (expected, str)


def test_namespaced_queues_have_distinct_wire_names_that_the_base_protocol_allows() -> None:
    queues = ["a", "b", "a.b", ".b", "b.", "a-b", "a_b", "."]
    pairs = [(queue, namespace) for queue in queues for namespace in (None, "a", "a-b", "a_b", "emq")]
    all_keys = [QueueKeys(*pair) for pair in pairs]

    assert len({keys.base for keys in all_keys}) == len(pairs)
    assert all(re.fullmatch(rb"emq:\{[A-Za-z0-9._-]+\}:", keys.base) for keys in all_keys)
    parsed = [QueueKeys.from_key(keys.lane("x")) for keys in all_keys]
    assert [(keys.queue, keys.namespace) for keys in parsed] == pairs
    assert QueueKeys("mail", "staging").pending == b"emq:{staging..mail}:pending"


@pytest.mark.parametrize(("queue", "namespace"), [("q", "a.b"), ("q", "a:b"), ("q", "n" * 65), ("q" * 126, "n")])
def test_rejects_invalid_namespace_or_long_wire_name(queue: str, namespace: str) -> None:
    with pytest.raises(InvalidNameError):
        QueueKeys(queue, namespace)


@pytest.mark.parametrize(
    ("key", "slot"),
    [
        (b"123456789", 12739),
        (b"orders", 105),
        (b"emq", 9051),
        (b"emq:{orders}:pending", 105),
        (VERSION_KEY, 9051),
        (NODES_KEY, 9051),
        (NODE_OWNERS_KEY, 9051),
        (b"a{}b", key_slot(b"a{}b")),
        (b"", 0),
    ],
)
def test_key_slot_matches_test_vectors(key: bytes, slot: int) -> None:
    assert key_slot(key) == slot


def test_empty_hash_tag_is_ignored() -> None:
    assert key_slot(b"{}x") != key_slot(b"")
    assert key_slot(b"{}{x}") != key_slot(b"x")


@given(st.from_regex(r"[A-Za-z0-9._-]{1,128}", fullmatch=True).filter(lambda name: name != "emq" and ".." not in name))
@pytest.mark.slow
def test_queue_keys_share_one_slot(name: str) -> None:
    keys = QueueKeys(name)
    all_keys = [getattr(keys, attribute) for attribute in FIXED_KEYS] + [
        keys.job(JOB),
        keys.job_logs(JOB),
        keys.job_result(JOB),
        keys.dedup("d"),
        keys.lane("acme"),
    ]
    assert {key_slot(key) for key in all_keys} == {key_slot(name.encode())}
