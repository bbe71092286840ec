"""Values that are made to be slow to decode."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, time
from decimal import Decimal
from itertools import islice, product
from typing import Any
from unittest import mock
from uuid import UUID
from zoneinfo import available_timezones

import msgspec
import pytest

from echomq import EchoMQ, JobId, JobState
from echomq._utils.validation import is_zone_name
from echomq.errors import DecodeError, InvalidOptionError
from echomq.features.history import record as history_record
from echomq.features.steps import exceptions
from echomq.protocol.timing.triggers import Cron
from echomq.serialization.codecs import Encoding, InvalidValueError, encode
from echomq.serialization.envelope import CompressingWriter, decode_envelope
from echomq.serialization.results import decode_stored_result, result_as_argument
from echomq.serialization.tags import TypeRegistry, tagged
from echomq.serialization.values import ValueCodec
from echomq.tasks import JobRecord
from echomq.testing import memory_app

COLLIDING = [index * (2**61 - 1) for index in range(30_000)]
TEXTS = [str(number) for number in COLLIDING]


@dataclass
class Batch:
    ids: set[int]


def colliding_msgpack_map() -> bytes:
    """The hashes of -1 and -2 are equal, and so are those of tuples that differ only in them."""
    keys = islice(product((-1, -2), repeat=14), 10_000)
    return b"\xde" + (10_000).to_bytes(2) + b"".join(msgspec.msgpack.encode(key) + b"\xc0" for key in keys)


def as_json(value: object) -> bytes:
    return encode("json", value)


def record(payload: bytes) -> JobRecord:
    return JobRecord(job_id=JobId.parse("JOB0NgWefAEJfs"), queue="mail", state=JobState.PENDING, payload=payload)


CASES: dict[str, tuple[Any, Encoding, Callable[[], bytes]]] = {
    "tagged set": (Any, "json", lambda: as_json(tagged("set", COLLIDING))),
    "tagged dict": (Any, "json", lambda: as_json(tagged("dict", [[key, 0] for key in COLLIDING]))),
    "set with an invalid end": (set[int], "json", lambda: as_json([*COLLIDING, "x"])),
    "dict keys": (dict[int, int] | None, "json", lambda: as_json(dict.fromkeys(TEXTS, 0))),
    "repeated field": (Batch, "json", lambda: b' {"ids":%b,"ids":[]}' % as_json(COLLIDING)),
    "converted tuple": (set[int], "json", lambda: as_json(tagged("tuple", COLLIDING))),
    "decimals": (frozenset[Decimal], "msgpack", lambda: encode("msgpack", TEXTS)),
    "uuids": (set[UUID], "json", lambda: as_json([UUID(int=number) for number in COLLIDING])),
    "tuples": (list[set[tuple[int, ...]]], "json", lambda: as_json([[[number] for number in COLLIDING]])),
    "msgpack keys": (Any, "msgpack", lambda: b"\x91" + colliding_msgpack_map()),
}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "tagged set" else pytest.mark.slow) for name in CASES]
)
def test_colliding_keys_are_rejected(name: str) -> None:
    hint, encoding, build = CASES[name]
    with pytest.raises(InvalidValueError, match="colliding"):
        ValueCodec(hint, encoding, TypeRegistry()).decode(build())


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
def test_large_ordinary_collections_are_accepted(encoding: Encoding) -> None:
    value = ({index << 32 for index in range(2000)}, {index: {UUID(int=index)} for index in range(500)})
    for hint in (Any, tuple[set[int], dict[int, set[UUID]]]):
        codec = ValueCodec(hint, encoding, TypeRegistry())
        assert codec.decode(codec.encode(value)) == value


@pytest.mark.slow
def test_task_rejects_colliding_arguments() -> None:
    app = EchoMQ()

    @app.task
    def notify(ids: set[int]) -> None: ...

    with memory_app(app) as memory:
        payload = as_json({"task": notify.name, "args": {"ids": COLLIDING}})
        job_id = app.jobs("default").enqueue(payload).job_id
        memory.drain(raise_errors=False)
        details = app.inspector().job(job_id)
    assert details is not None
    assert details.record.state is JobState.DEAD
    assert "colliding" in (details.record.error or "")


@pytest.mark.slow
def test_tools_do_not_build_a_colliding_msgpack_map() -> None:
    hostile = colliding_msgpack_map()
    assert record(encode("msgpack", {"task": "t", "args": {"a": msgspec.Raw(hostile)}})).arguments is None
    with pytest.raises(DecodeError):
        decode_stored_result(b"\xc1" + hostile)
    with pytest.raises(DecodeError):
        result_as_argument("t", b"\xc1" + hostile, "json")


def test_tools_show_a_colliding_set_as_it_is_stored() -> None:
    arguments = {"ids": tagged("set", COLLIDING)}
    assert record(as_json({"task": "t", "args": arguments})).display_arguments == arguments


def test_arguments_that_expand_beyond_the_display_limit_are_not_decoded() -> None:
    payload = CompressingWriter("t", 1, "json").write(b'{"a":[%b[]]}' % (b"[]," * 400_000))
    assert record(payload).display_arguments is None
    assert record(payload).external_id is None


def test_compressed_arrays_cannot_claim_more_items_than_they_have() -> None:
    nested = (b"\xdd" + (2000).to_bytes(4)) * 100 + b"\0" * 2000
    envelope, _ = decode_envelope(CompressingWriter("t", 1, "msgpack").write(b"\x81\xa1a" + nested))
    with pytest.raises(DecodeError):
        envelope.arguments("msgpack")


@pytest.mark.parametrize("zone", ["a/" * 1000 + "a", "a." * 1000 + "a/b", "Europe/__init__/a"], ids=len)
def test_malformed_time_zone_is_not_looked_up(zone: str, monkeypatch: pytest.MonkeyPatch) -> None:
    app, looked_up = EchoMQ(), list[str]()
    for module in ("serialization.tags", "protocol.timing.cron"):
        monkeypatch.setattr(f"echomq.{module}.ZoneInfo", looked_up.append)

    @app.task
    def remind(at: time | datetime) -> None: ...

    with memory_app(app) as memory:
        for at in (tagged("time", f"12:00[{zone}]"), tagged("datetime", f"2030-01-01T12:00+00:00[{zone}]")):
            payload = as_json({"task": remind.name, "args": {"at": at}})
            job = remind.handle(app.jobs("default").enqueue(payload).job_id)
            memory.drain(raise_errors=False)
            assert job.status().state is JobState.DEAD
            assert "not the name of a time zone" in (job.status().error or "")
            assert record(payload).display_arguments == {"at": at}
    with pytest.raises(InvalidOptionError):
        Cron("@daily", timezone=zone)
    assert looked_up == []


def test_every_installed_time_zone_has_a_valid_name() -> None:
    assert all(is_zone_name(f"right/{name}") for name in available_timezones())


def test_model_cannot_have_its_fields_as_unchecked_pairs() -> None:
    with pytest.raises(InvalidValueError, match="as a dict"):
        ValueCodec(Any, "json", TypeRegistry()).decode(as_json(tagged("model", [[[1, 0]], []])))


@pytest.mark.parametrize("items", [[{"range": [0, 2, 1]}, {"range": [0, 999_999, 1]}], [{"step": 0}] * 700], ids=len)
def test_node_cannot_multiply_the_results_of_its_workflow(items: list[object]) -> None:
    app = EchoMQ()

    @app.task
    def produce() -> str:
        return "x" * 100_000

    @app.task
    def consume(parts: object) -> None: ...

    with memory_app(app) as memory:
        workflow_id = produce.node().enqueue().workflow_id
        memory.drain()
        link = {"id": workflow_id, "queue": "default", "step": 1, "inputs": {"parts": {"items": items}}}
        job = consume.handle(app.jobs("default").enqueue(as_json({"task": consume.name, "workflow": link})).job_id)
        memory.drain(raise_errors=False)
        assert job.status().state is JobState.DEAD
        assert "more than" in (job.status().error or "")


def test_stored_exception_lists_the_subclasses_of_a_class_once(monkeypatch: pytest.MonkeyPatch) -> None:
    spy = mock.Mock(wraps=exceptions._name)
    monkeypatch.setattr(exceptions, "_name", spy)
    member = {"classes": ["unknown.Error"] * 10}
    stored = exceptions.FailedCalls.parse(as_json({"error": {"members": [member] * 10}}))
    stored.rebuild(ValueCodec(Any, "json", TypeRegistry()), note="")
    assert spy.call_args_list.count(mock.call(ValueError)) == 1


def test_header_cannot_claim_any_number_of_attempts() -> None:
    payload = as_json({"task": "send", "headers": {"earlier-attempts": "9" * 4000}})
    assert history_record._earlier_attempts(payload) == 1_000_000
