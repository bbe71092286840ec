"""`on_type_mismatch="warn"`, from the enqueue to the result."""

from dataclasses import dataclass
from datetime import date
from typing import Any, Literal
from uuid import UUID

import pytest

from echomq import EchoMQ, Task
from echomq.errors import DecodeError, InvalidArgumentsError, InvalidOptionError
from echomq.tasks import BatchItem
from echomq.testing import memory_app
from echomq.workflows import chain


@dataclass
class Order:
    number: int


@pytest.fixture(params=["json", "msgpack"])
def app(request: pytest.FixtureRequest) -> EchoMQ:
    return EchoMQ("valkey://nowhere.invalid:1", task_defaults={"on_type_mismatch": "warn", "encoding": request.param})


def define_echo(app: EchoMQ, hint: object, **options: Any) -> Task[..., Any]:
    def echo(value: object) -> object:
        return value

    echo.__annotations__.update({"value": hint, "return": hint})
    return app.task(**{"name": "echo", **options})(echo)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name == "echomq.tasks"]


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict, None),
        (int, "7"),
        (list[int], [1, None]),
        (Literal["a"], "b"),
        (str, {2030: (date(2030, 1, 31), b"\xff")}),
        (UUID, str(UUID(int=7))),
        (Order, {"number": "7"}),
    ],
)
def test_task_runs_with_the_value_and_warns_once(
    app: EchoMQ, caplog: pytest.LogCaptureFixture, hint: object, value: object
) -> None:
    echo = define_echo(app, hint)
    with memory_app(app) as test:
        handles = [echo.enqueue(value), *echo.enqueue_many([(value,), (value,)])]
        test.drain()
        assert [repr(handle.result()) for handle in handles] == [repr(value)] * 3
    argument, result = warnings(caplog)
    assert "`value`" in argument
    assert "return value" in result


def test_matching_value_is_restored_without_a_warning(app: EchoMQ, caplog: pytest.LogCaptureFixture) -> None:
    echo = define_echo(app, Order)
    with memory_app(app) as test:
        handle = echo.enqueue(Order(7))
        test.drain()
        assert handle.result() == Order(7)
    assert warnings(caplog) == []


def test_values_that_only_the_worker_checks(app: EchoMQ) -> None:
    text, number = define_echo(app, str, name="text"), define_echo(app, int)
    with memory_app(app) as test:
        by_name = app.task_by_name(number.name).enqueue("a")
        chained = chain(text.node("b"), number.node()).enqueue()
        test.drain()
        assert (by_name.result(), chained.result()) == ("a", "b")


def test_variadic_and_batch_values(app: EchoMQ) -> None:
    received: list[object] = []
    wrong: Any = None

    @app.task(unique=True)
    def collect(*numbers: int, **named: int) -> None:
        received.append((numbers, named))

    @app.batch_task(max_wait=0)
    def index(items: list[BatchItem[int]]) -> None:
        received.extend(item.value for item in items)

    with memory_app(app) as test:
        collect.enqueue(1, wrong, last=wrong)
        index.enqueue(wrong)
        test.drain()
    assert received == [((1, None), {"last": None}), None]


def test_call_that_cannot_run_is_still_rejected(app: EchoMQ) -> None:
    echo = define_echo(app, list[int])
    for args in ((), (object(),), ((text for text in "ab"),)):
        with pytest.raises(InvalidArgumentsError):
            echo.message(*args)


def test_job_completes_without_a_result_that_cannot_be_stored(app: EchoMQ) -> None:
    @app.task
    def create() -> int:
        return object()  # type: ignore[return-value]

    with memory_app(app) as test:
        handle = create.enqueue()
        test.drain()
        with pytest.raises(DecodeError):
            handle.result()


def test_strict_task_rejects_the_value_even_from_a_lenient_producer(app: EchoMQ) -> None:
    payload = define_echo(app, int).message(None).payload()
    other = EchoMQ("valkey://nowhere.invalid:1", task_defaults={"on_type_mismatch": "warn"})
    with pytest.raises(InvalidArgumentsError):
        define_echo(other, int, on_type_mismatch="error").message(None)
    with pytest.raises(DecodeError):
        other.registry.decode(payload)


def test_unknown_mode_is_rejected(app: EchoMQ) -> None:
    with pytest.raises(InvalidOptionError):
        define_echo(app, int, on_type_mismatch="ignore")
