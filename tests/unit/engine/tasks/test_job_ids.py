"""Job and workflow ids work wherever a string does."""

import json
import pickle
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pytest

from echomq import Context, EchoMQ, JobId
from echomq.testing import FakeJob, MemoryApp, memory_app

TEXT = "JOB0JZGkP8smrw"
ID = JobId(TEXT)


@dataclass
class Row:
    job: str


@pytest.fixture
def memory() -> Iterator[MemoryApp]:
    with memory_app() as memory:
        yield memory


def test_ids_of_handles_are_strings(memory: MemoryApp) -> None:
    @memory.app.task
    def task() -> None: ...

    for value in (task.enqueue().job_id, task.enqueue_many([()])[0].job_id, task.node().enqueue().workflow_id):
        text = json.loads(json.dumps({"job": value}))["job"]
        assert {text: 1}[value] == {value: 1}[text]
        assert type(str(value)) is type(f"/jobs/{value}") is str
        assert type(pickle.loads(pickle.dumps(value))) is JobId


def test_id_is_stored_as_text_in_a_database() -> None:
    with closing(sqlite3.connect(":memory:")) as database:
        assert database.execute("SELECT ?1, typeof(?1)", (ID,)).fetchone() == (TEXT, "text")


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        *((hint, ID) for hint in (str, JobId, Any, str | None, str | int)),
        (JobId, TEXT),
        (list[str], [ID]),
        (set[str], {ID}),
        (dict[str, str], {ID: ID}),
        (dict, {ID: ID}),
        (Row, Row(ID)),
    ],
)
def test_id_is_an_argument_and_a_result(encoding: Any, hint: Any, value: object) -> None:
    def echo(value: object) -> object:
        return value

    echo.__annotations__ = {"value": hint, "return": hint}
    app = EchoMQ()
    task = app.task(encoding=encoding)(echo)
    with memory_app(app) as memory:
        handles: list[Any] = [task.enqueue(value), *task.enqueue_many([(value,)]), task.node(value).enqueue()]
        memory.drain()
        assert [handle.result() for handle in handles] == [value] * 3


def test_id_is_the_value_of_any_string_option(memory: MemoryApp) -> None:
    @memory.app.task
    def child(ctx: Context) -> list[str | None]:
        ctx.log(ID)
        ctx.progress(message=ID)
        return [ctx.lane, ctx.headers["parent"]]

    handle = child.options(lane=ID, unique_key=ID, headers={"parent": ID}).enqueue()
    child.options(headers={"parent": ID}).node().enqueue(name=ID)
    memory.app.schedule(ID, child.message(), every=60)
    memory.drain()
    assert handle.result() == [TEXT, TEXT]


def test_id_can_be_saved_in_a_checkpoint() -> None:
    context = FakeJob().context
    context.checkpoint({"child": ID})
    assert context.checkpoint_value == {"child": TEXT}
