"""Input that was never an instance passes through `__post_init__`, and an instance keeps the fields that were sent."""

import shlex
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any, Self

import attrs
import msgspec
import pydantic
import pytest

from echomq import Context, EchoMQ, Worker
from echomq.serialization.durable import codec_for, encode_signal, signal_from_json
from echomq.serialization.tags import TypeRegistry
from echomq.serialization.values import ValueCodec
from echomq.tasks import Task
from echomq.testing import memory_app
from echomq.workflows import chain
from tests.support.cli import cli
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S

TOO_MANY = {"quantity": 500}


@dataclass
class Item:
    quantity: int

    def __post_init__(self) -> None:
        self.quantity = min(self.quantity, 100)


@attrs.define
class AttrsItem:
    quantity: int

    def __attrs_post_init__(self) -> None:
        self.quantity = min(self.quantity, 100)


class StructItem(msgspec.Struct):
    quantity: int

    def __post_init__(self) -> None:
        self.quantity = min(self.quantity, 100)


class ModelItem(pydantic.BaseModel):
    quantity: int

    @pydantic.model_validator(mode="after")
    def cap(self) -> Self:
        self.quantity = min(self.quantity, 100)
        return self


@dataclass
class Order:
    items: list[Item]

    @property
    def quantity(self) -> int:
        return self.items[0].quantity


class ModelOrder(pydantic.BaseModel):
    items: list[Item]

    @property
    def quantity(self) -> int:
        return self.items[0].quantity


INPUTS = pytest.mark.parametrize(
    ("hint", "value"),
    [
        *((hint, TOO_MANY) for hint in (Item, AttrsItem, StructItem, ModelItem, Item | None, Order | Item)),
        *((hint, {"items": [TOO_MANY]}) for hint in (Order, ModelOrder)),
        (Order, {"items": (TOO_MANY,)}),  # The tuple gets a type tag.
    ],
)


def define_ship(app: EchoMQ, hint: Any = Item, **options: Any) -> Task[..., int]:
    async def ship(item: Any) -> int:
        return int(item.quantity)

    ship.__annotations__ = {"item": hint, "return": int}
    task: Task[..., int] = app.task(name="ship", **options)(ship)
    return task


def raised_item() -> Item:
    item = Item(1)
    item.quantity = 500
    return item


@pytest.fixture
def app(server: RealServer, queue: str) -> Iterator[EchoMQ]:
    with closing(EchoMQ(server.url, queue=queue)) as app:
        yield app


@INPUTS
@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ({}, {}),
        ({}, {"on_type_mismatch": "warn"}),
        ({"task_defaults": {"encoding": "msgpack"}, "encryption_keys": f"{'ab' * 32},hash:{'cd' * 32}"}, {}),
    ],
    ids=["plain", "lenient", "encrypted"],
)
def test_call_by_name_is_untyped(hint: Any, value: object, settings: Any, options: Any) -> None:
    app = EchoMQ(**settings)
    define_ship(app, hint, **options)
    with memory_app(app) as test:
        job = app.task_by_name("ship").enqueue(item=value)
        test.drain()
        assert job.result(0) == 100


@pytest.mark.parametrize(("mark", "expected"), [("", 100), (', "untyped": false', 500)])
def test_job_add_is_untyped(server: RealServer, app: EchoMQ, queue: str, mark: str, expected: int) -> None:
    ship, payload = define_ship(app), '{"task": "ship", "args": {"item": {"quantity": 500}}' + mark + "}"
    job_id = cli(f"job add {queue} {shlex.quote(payload)} --url {server.url} --json").data["job_id"]
    Worker(app, max_jobs=1).run()
    assert ship.handle(job_id).result(WAIT_TIMEOUT_S) == expected


@pytest.mark.parametrize(
    "flags",
    [
        """--task ship --args '{"item": {"quantity": 500}}'""",
        """--payload '{"task": "ship", "args": {"item": {"quantity": 500}}}'""",
    ],
)
def test_schedule_add_is_untyped(server: RealServer, app: EchoMQ, queue: str, flags: str) -> None:
    ship = define_ship(app)
    cli(f"schedule add {queue} nightly --every 1d {flags} --url {server.url}")
    job_id = cli(f"schedule run {queue} nightly --url {server.url} --json").data["job_id"]
    Worker(app, max_jobs=1).run()
    assert ship.handle(job_id).result(WAIT_TIMEOUT_S) == 100


def test_instances_and_unmarked_payloads_keep_their_fields() -> None:
    app = EchoMQ()
    ship = define_ship(app)

    @app.task
    def pick() -> Item:
        return raised_item()

    with memory_app(app) as test:
        unmarked = app.jobs("default").enqueue(b'{"task":"ship","by_name":true,"args":{"item":{"quantity":500}}}')
        jobs = [ship.enqueue(raised_item()), ship.handle(unmarked.job_id)]
        workflow = chain(pick.node(), app.task_by_name("ship").node(pick.node())).enqueue()
        app.register_type(Item)
        jobs.append(app.task_by_name("ship").enqueue(raised_item()))
        test.drain()
        assert [workflow.result(0), *(job.result(0) for job in jobs)] == [500] * 4


def test_result_of_another_node_keeps_its_fields_in_a_call_by_name() -> None:
    app = EchoMQ()

    @app.task
    def pick() -> Item:
        return raised_item()

    @app.task(name="both")
    def both(picked: Item, typed: Item) -> list[int]:
        return [picked.quantity, typed.quantity]

    with memory_app(app) as test:
        by_name = app.task_by_name("both")
        workflows = [by_name.node(pick.node(), TOO_MANY), by_name.node(picked=pick.node(), typed=TOO_MANY)]
        handles = [workflow.enqueue() for workflow in workflows]
        test.drain()
        assert [handle.result(0) for handle in handles] == [[500, 100]] * 2


def test_signal_is_untyped_unless_it_has_an_instance(server: RealServer, app: EchoMQ) -> None:
    @app.task
    async def approve(ctx: Context) -> int:
        signal = await ctx.await_for_signal("item", value_type=Item, timeout=60)
        assert signal is not None
        return signal.value.quantity

    typed, from_dict, from_instance = jobs = [approve.enqueue() for _ in range(3)]
    cli(f"""job signal {typed.job_id} item --value '{{"quantity": 500}}' --url {server.url}""")
    from_dict.signal("item", TOO_MANY)
    from_instance.signal("item", raised_item())
    Worker(app, max_jobs=3).run()
    assert [job.result(WAIT_TIMEOUT_S) for job in jobs] == [100, 100, 500]


@INPUTS
def test_marked_signal_is_also_valid_for_a_reader_without_the_mark(hint: Any, value: object) -> None:
    types = TypeRegistry()
    for encoded in (encode_signal(value, types), signal_from_json(msgspec.json.encode(value).decode())):
        assert codec_for(hint, types).decode(encoded).quantity == 100
        assert ValueCodec(hint, "json", types).decode(encoded).quantity == 500
