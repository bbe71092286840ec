"""Queue names, lane names and ids are validated before anything is sent."""

import inspect
from collections.abc import Callable
from functools import cache
from typing import Any, Never

import pytest

from echomq._utils.errors import InvalidIdError
from echomq.client import ConsumerClient
from echomq.errors import InvalidNameError, ValidationError
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.protocol import Completion, NewJob, UniqueKey
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token
from tests.support.fakes import OfflineLease

INVALID_NAMES = ["a:b", "a:b:c", "{x}", "", "x" * 300, "é", " ", "\n", "a\n", "\x00", "a b", "a/b"]
INVALID_IDS = [
    *INVALID_NAMES,
    "123",
    "JOB0KHTOWnGLu",
    "JOB0KHTOWnGLu-",
    "JOBzzzzzzzzzzz",
    "ORD0KHTOWnGLuC",
    "job0KHTOWnGLuC",
]

VALID_ARGUMENTS: dict[str, object] = {
    "payload": b"p",
    "token": 1,
    "lease_ms": 1000,
    "delay_ms": 1000,
    "at_ms": 1000,
    "max_attempts": 3,
    "error": "e",
    "progress": b"p",
    "line": b"l",
    "name": "go",
    "key": UniqueKey("k"),
    "lane": "acme",
}


class FailingConnector:
    """A connector that fails the test if it is used."""

    def run(self, call: object) -> Never:
        raise AssertionError(f"{call} was sent")

    run_all = run
    wait = run


def make_client(queue: str) -> Jobs:
    return Jobs(queue, FailingConnector(), cache(OfflineLease), max_payload_bytes=1 << 20)


def methods_with_a_job() -> list[str]:
    return [
        name
        for client in (Jobs, ConsumerClient)
        for name, method in inspect.getmembers(client, inspect.isfunction)
        if not name.startswith("_") and "job_id" in inspect.signature(method).parameters
    ]


@pytest.mark.parametrize("name", [*INVALID_NAMES, "emq", "x" * 129])
def test_rejects_invalid_queue_name(name: str) -> None:
    with pytest.raises(InvalidNameError):
        QueueKeys(name)
    with pytest.raises(InvalidNameError):
        make_client(name)


@pytest.mark.parametrize("name", ["123", "a", "a.b", "a-b_c", "x" * 128, "EMQ"])
def test_accepts_valid_queue_name(name: str) -> None:
    assert QueueKeys(name).pending == b"emq:{%b}:pending" % name.encode()
    assert make_client(name).queue == name


def test_method_discovery_finds_methods() -> None:
    assert len(methods_with_a_job()) > 12


@pytest.mark.parametrize("job", INVALID_IDS)
@pytest.mark.parametrize("name", methods_with_a_job())
@pytest.mark.sample(40)
def test_every_method_rejects_invalid_job_id(name: str, job: str) -> None:
    jobs = make_client("q")
    method: Callable[..., Any] = getattr(jobs, name, None) or getattr(jobs.consumer, name)
    required = {
        parameter.name: VALID_ARGUMENTS[parameter.name]
        for parameter in inspect.signature(method).parameters.values()
        if parameter.name != "job_id"
        and parameter.default is parameter.empty
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    }
    with pytest.raises(InvalidIdError):
        method(job_id=job, **required)


@pytest.mark.parametrize("job", INVALID_IDS)
def test_batch_methods_reject_invalid_job_id(job: str) -> None:
    client = make_client("q")
    with pytest.raises(ValidationError):
        client.enqueue_many([NewJob(job, b"p")])  # type: ignore[arg-type]  # deliberately invalid
    with pytest.raises(ValidationError):
        client.consumer.complete_many([Completion(job, Token(1))])  # type: ignore[arg-type]  # deliberately invalid
    with pytest.raises(ValidationError):
        client.consumer.extend_many([(job, Token(1))], lease_ms=1000)  # type: ignore[list-item]  # deliberately invalid


@pytest.mark.parametrize("name", ["{x}", "", "x" * 300, " ", "\n", "a\n", "\x00", "a b"])
def test_rejects_invalid_lane(name: str) -> None:
    with pytest.raises(InvalidNameError):
        QueueKeys("q").lane(name)


@pytest.mark.parametrize("name", INVALID_NAMES)
def test_rejects_invalid_dedup_id(name: str) -> None:
    keys = QueueKeys("q")
    with pytest.raises(InvalidNameError):
        keys.dedup(name)
    with pytest.raises(InvalidNameError):
        make_client("q").remove(JobId.from_snowflake(1), dedup_id=name)
