"""Running a notebook cell again, or reloading a module, replaces what it declared."""

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import echomq
from echomq import EchoMQ
from echomq.app import state_of
from echomq.errors import InvalidOptionError, InvalidTaskError
from echomq.testing import MemoryApp, memory_app


class Notebook:
    """Runs cells in one namespace, each compiled under its own file name as IPython does."""

    def __init__(self, memory: MemoryApp) -> None:
        self.memory, self.app = memory, memory.app
        self.names: dict[str, Any] = {"__name__": "__main__", "app": self.app, "echomq": echomq}
        self._count = 0

    def run(self, *cells: str) -> None:
        for cell in cells:
            self._count += 1
            exec(compile(cell, f"<cell-{self._count}>", "exec"), self.names)


@pytest.fixture
def notebook() -> Iterator[Notebook]:
    with memory_app() as memory:
        yield Notebook(memory)


@pytest.mark.parametrize(
    "cell",
    [
        "@app.task\ndef answer(n: int) -> int: return {}",
        "@app.task(name='custom')\nasync def answer(n: int) -> int: return {}",
        "@app.batch_task\ndef answer(items: list[echomq.BatchItem[int, int]]) -> None: items[0].complete({})",
    ],
)
def test_new_body_runs_even_for_a_job_that_was_already_enqueued(notebook: Notebook, cell: str) -> None:
    notebook.run(cell.format(1))
    handle = notebook.names["answer"].enqueue(0)
    notebook.run(cell.format(2))
    notebook.memory.drain()
    assert (handle.result(), len(notebook.app.registry)) == (2, 1)


def test_old_queue_and_aliases_are_forgotten(notebook: Notebook) -> None:
    notebook.run("@app.task(queue='a', aliases=['old'])\ndef f(): ...", "@app.task(queue='b')\ndef f(): ...")
    assert notebook.app.registry.names == {"f"}
    assert state_of(notebook.app).registry.queues == {"b"}


def test_schedules_of_the_old_definition_are_replaced_or_removed(notebook: Notebook) -> None:
    notebook.run("@app.every(5)\n@app.every(6, name='extra')\ndef f(): ...")
    notebook.run("@app.every(7)\n@app.task(queue='b')\ndef f(): ...")
    (periodic,) = state_of(notebook.app).periodic_registry
    assert (periodic.task, periodic.trigger) == (notebook.names["f"], echomq.Every(7))

    notebook.run("@app.task\ndef f(): ...")
    assert list(state_of(notebook.app).periodic_registry) == []


def test_schedule_from_another_cell_follows_the_task(notebook: Notebook) -> None:
    notebook.run("@app.task\ndef f(): ...", "app.every(5)(f)", "app.every(7)(f)", "@app.task(queue='b')\ndef f(): ...")
    (periodic,) = state_of(notebook.app).periodic_registry
    assert (periodic.queue, periodic.trigger) == ("b", echomq.Every(7))


@pytest.mark.parametrize(
    "cells",
    [
        ["@app.task(name='x')\ndef f(): ...", "@app.task(name='x')\ndef g(): ..."],
        ["@app.task\ndef f(): ...\n@app.task\ndef f(): ..."],
        ["@app.task\ndef f(): ...", "@app.task\ndef f(): ...\n@app.task\ndef f(): ..."],
        ["for n in 1, 2:\n    @app.task\n    def f(): return n"],
        ["@app.every(5)\n@app.every(6)\ndef f(): ..."],
    ],
)
def test_two_declarations_of_one_name_remain_an_error(notebook: Notebook, cells: list[str]) -> None:
    notebook.run(*cells[:-1])
    with pytest.raises(InvalidTaskError):
        notebook.run(cells[-1])


def test_rejected_redefinition_keeps_the_old_task(notebook: Notebook) -> None:
    notebook.run("@app.task\ndef f(): ...", "@app.task\ndef g(): ...")
    with pytest.raises(InvalidTaskError):
        notebook.run("@app.task(aliases=['g'])\ndef f(): ...")
    assert notebook.app.registry.get("f") is notebook.names["f"]


def test_conflicting_limits_in_one_run_remain_an_error(notebook: Notebook) -> None:
    with pytest.raises(InvalidOptionError):
        notebook.run("app.limits('q', concurrency=1)\napp.limits('q', concurrency=2)")


MODULE = """
from dataclasses import dataclass
from echomq import Middleware
from reloaded_app import app

app.limits("default", concurrency={number})

@app.register_type
@dataclass
class Point:
    x: int = {number}

class Hooks(Middleware): ...
app.add_middleware(Hooks())

@app.lifespan
async def setup():
    yield

@app.every(60)
@app.task
def origin():
    return Point()
"""


def test_reloading_a_module_replaces_all_of_its_declarations(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "reloaded_app.py").write_text("from echomq import EchoMQ\napp = EchoMQ()")
    (tmp_path / "reloaded.py").write_text(MODULE.format(number=1))
    try:
        module = importlib.import_module("reloaded")
        app: EchoMQ = module.app
        limits = state_of(app).declared_limits["default"]
        (tmp_path / "reloaded.py").write_text(MODULE.format(number=22))
        importlib.reload(module)

        assert (len(app.registry), len(state_of(app).periodic_registry), len(state_of(app).lifespans)) == (1, 1, 1)
        assert [type(middleware) for middleware in state_of(app).middleware] == [module.Hooks]
        assert state_of(app).declared_limits["default"] != limits
        with memory_app(app) as memory:
            handle = module.origin.enqueue()
            memory.drain()
            assert handle.result() == module.Point(22)
    finally:
        for name in ("reloaded", "reloaded_app"):
            sys.modules.pop(name, None)
