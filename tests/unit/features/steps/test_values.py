"""What a task gets back from a step: results that no annotation describes, and copies of exceptions."""

import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum, StrEnum
from functools import partial, wraps
from types import ModuleType
from typing import Any, NamedTuple

import attrs
import httpx
import msgspec
import pydantic
import pytest

from echomq import Context, JobHandle, JobState, Secret
from echomq.features.steps.exceptions import FailedCalls
from echomq.serialization.codecs import InvalidValueError
from echomq.serialization.durable import codec_for, return_hint
from echomq.serialization.tags import TypeRegistry
from echomq.testing import MemoryApp
from tests.support.durable import enqueue


class Status(Enum):
    PAID = 1


class Currency(StrEnum):
    EUR = "eur"


@dataclass(frozen=True)
class Receipt:
    amount: Decimal
    status: Status = Status.PAID
    extra: Any = None


class Line(msgspec.Struct, rename="camel"):
    unit_price: int


@attrs.define
class Parcel:
    lines: list[Line]


class Customer(pydantic.BaseModel):
    name: str
    currency: Currency = Currency.EUR


class Point(NamedTuple):
    x: int


@dataclass
class Login:
    password: Secret[str]


RECEIPT = Receipt(Decimal("1.50"))
VALUES = [
    RECEIPT,
    Status.PAID,
    Currency.EUR,
    Parcel([Line(1)]),
    Customer(name="ada"),
    Point(1),
    {Status.PAID: [Receipt(Decimal(1), extra=(Line(2), Customer(name="bo")))], "all": {RECEIPT}},
]


def retry(jobs: MemoryApp, job: JobHandle[Any]) -> None:
    jobs.app.jobs("default").reprocess(job.job_id)
    jobs.drain(raise_errors=False)


def any_result(value: object) -> Any:
    return value


def in_dict(value: object) -> dict[str, Any]:
    return {"value": value}


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_result_keeps_its_class_without_an_annotation(jobs: MemoryApp, value: object) -> None:
    calls: list[object] = []
    seen: list[str] = []

    def body(ctx: Context) -> None:
        results = [ctx.step("lambda", lambda: calls.append(1) or value), ctx.step("any", partial(any_result, value))]  # type: ignore[func-returns-value]
        seen.extend(map(repr, results))
        ctx.sleep("nap", 1)

    job = enqueue(jobs, body)
    jobs.run_for(1)
    assert (job.status().state, calls, seen) == (JobState.COMPLETED, [1], [repr(value)] * 4)


def test_result_keeps_a_class_where_its_annotation_has_any(jobs: MemoryApp) -> None:
    job = enqueue(jobs, lambda ctx: ctx.step("a", in_dict, RECEIPT) == {"value": RECEIPT})
    jobs.drain()
    assert job.result(0) is True


def local_instance() -> object:
    @dataclass
    class Local:
        x: int

    return Local(1)


@pytest.mark.parametrize(
    "create",
    [object, local_instance, lambda: [Login("hunter2")], lambda: "x" * 2**20],
    ids=["object", "local", "secret", "large"],
)
def test_step_whose_result_cannot_be_stored_is_not_repeated(jobs: MemoryApp, create: Callable[[], object]) -> None:
    calls: list[object] = []
    job = enqueue(jobs, lambda ctx: ctx.step("charge", lambda: calls.append(1) or create()), max_attempts=5)  # type: ignore[func-returns-value]
    for _ in range(2):
        jobs.drain(raise_errors=False)
        assert (job.status().state, calls) == (JobState.DEAD, [1])
        assert "'charge' has finished" in (job.status().error or "")
        retry(jobs, job)


@pytest.mark.parametrize("result", [RECEIPT, object()], ids=["stored", "lost"])
def test_undo_gets_the_result_or_is_reported_as_incomplete(jobs: MemoryApp, result: object) -> None:
    refunded: list[object] = []

    def body(ctx: Context) -> None:
        ctx.options(undo=refunded.append).step("charge", lambda: result)
        raise OSError

    job = enqueue(jobs, body)
    jobs.drain(raise_errors=False)
    assert job.status().state is JobState.DEAD
    is_incomplete = (job.status().error or "").startswith("undo incomplete")
    assert (refunded, is_incomplete) == (([RECEIPT], False) if result is RECEIPT else ([], True))


@pytest.mark.parametrize("wrong", [int, dict[str, str], Line])
def test_result_that_contradicts_its_annotation_is_kept_until_that_is_corrected(jobs: MemoryApp, wrong: type) -> None:
    calls: list[object] = []

    def charge() -> Receipt:
        calls.append(1)
        return RECEIPT

    charge.__annotations__["return"] = wrong
    job = enqueue(jobs, lambda ctx: ctx.step("charge", charge) == RECEIPT)
    jobs.drain(raise_errors=False)
    assert job.status().state is JobState.DEAD

    charge.__annotations__["return"] = Receipt
    retry(jobs, job)
    assert (job.result(0), calls) == (True, [1])


def test_job_continues_once_the_class_of_a_result_is_loaded(jobs: MemoryApp, monkeypatch: pytest.MonkeyPatch) -> None:
    def body(ctx: Context) -> bool:
        receipt = ctx.step("charge", lambda: RECEIPT)
        ctx.sleep("nap", 1)
        return receipt == RECEIPT

    job = enqueue(jobs, body)
    jobs.drain()
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, __name__)
        jobs.run_for(1, raise_errors=False)
        assert (job.status().state, __name__ in sys.modules) == (JobState.DEAD, False)

    retry(jobs, job)
    assert job.result(0) is True


@pytest.mark.parametrize("name", ["this:s", "os:system", "subprocess:Popen", "lazy:Receipt", f"{__name__}:RECEIPT"])
def test_stored_name_only_selects_a_loaded_data_class(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "lazy", lazy := ModuleType("lazy"))
    vars(lazy)["__getattr__"] = lambda _: Receipt
    with pytest.raises(InvalidValueError):
        codec_for(return_hint(any_result), TypeRegistry()).decode(
            msgspec.json.encode({"$echomq": name, "value": {"amount": "1"}})
        )
    assert "this" not in sys.modules


def test_signal_cannot_name_a_class() -> None:
    stored = codec_for(return_hint(any_result), TypeRegistry()).encode(RECEIPT)
    with pytest.raises(InvalidValueError):
        codec_for(Any, TypeRegistry()).decode(stored)


def copy_of(error: Exception) -> Any:
    codec = codec_for(Any, TypeRegistry())
    return FailedCalls.parse(FailedCalls.of(error, codec).encode()).rebuild(codec, note="a")


def status_error() -> httpx.HTTPStatusError:
    with pytest.raises(httpx.HTTPStatusError) as raised:
        httpx.Response(402, request=httpx.Request("POST", "https://example.com")).raise_for_status()
    return raised.value


@pytest.mark.parametrize(
    "use",
    [lambda e: e.response.status_code, lambda e: e.request.url, lambda e: bool(e.response), lambda e: e.response == 1],
)
def test_attribute_that_was_not_stored_says_so_when_it_is_used(use: Callable[[Any], object]) -> None:
    error = status_error()
    copy = copy_of(copy_of(error))
    assert (type(copy), str(copy)) == (type(error), str(error))
    with pytest.raises(AttributeError, match=r"HTTPStatusError\.re.*inside the step"):
        use(copy)


def test_first_run_and_replay_get_the_same_copy(jobs: MemoryApp) -> None:
    seen: list[tuple[object, str]] = []

    def charge() -> None:
        vars(error := status_error())["status"] = Status.PAID
        raise error

    def body(ctx: Context) -> None:
        try:
            ctx.step("charge", charge)
        except httpx.HTTPStatusError as error:
            with pytest.raises(AttributeError) as raised:
                _ = error.response.status_code
            seen.append((vars(error)["status"], str(raised.value)))
        ctx.sleep("nap", 1)

    enqueue(jobs, body)
    jobs.run_for(1)
    first, replayed = seen
    assert first == replayed
    assert first[0] is Status.PAID


class WrapperError(Exception):
    def __init__(self, original: Exception, response: httpx.Response) -> None:
        self.original, self.response, self.itself = original, response, self

    def __str__(self) -> str:
        return f"status {self.response.status_code}"


def test_copy_keeps_nested_exceptions_and_a_message_that_needs_a_dropped_attribute() -> None:
    copy = copy_of(copy_of(WrapperError(FileNotFoundError(2, "missing"), httpx.Response(402))))
    assert isinstance(copy, WrapperError)
    assert (type(copy).__name__, str(copy)) == ("WrapperError", "status 402")
    assert (type(copy.original), copy.original.args) == (FileNotFoundError, (2, "missing"))


def test_wrapper_that_a_job_creates_is_not_kept_alive() -> None:
    wrapper = wraps(any_result)(lambda: None)
    return_hint(wrapper)
    reference = weakref.ref(wrapper)
    del wrapper
    assert reference() is None
