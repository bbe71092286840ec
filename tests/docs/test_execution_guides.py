"""Checks for the pages on subprocesses and the context that the generic example runner does not cover."""

import re
from pathlib import Path

import pytest

from echomq import Context
from tests.docs.pages import page, run_program, running_worker


def test_context_table_lists_every_public_member() -> None:
    table = page("docs/reference/tasks.md").partition("| Context member |")[2].partition("\n\n")[0]
    cells = re.findall(r"^\| (`.*?) \|", table, re.MULTILINE)
    documented = [name for cell in cells for name in re.findall(r"`(\w+)", cell)]
    assert sorted(documented) == [name for name in dir(Context) if not name.startswith("_")]


DECODING_TASKS = """
import asyncio, os, threading
from fractions import Fraction
from echomq import Context, EchoMQ

app = EchoMQ()

def where():
    if str(os.getpid()) == os.environ.get("CALLER"):
        place = "caller"
    else:
        place = "main" if threading.current_thread() is threading.main_thread() else "thread"
    return "loop" if asyncio._get_running_loop() else place

def decode(text):
    with open("places", "a") as file:
        print(where(), file=file)
    return Fraction(text)

app.register_type(Fraction, encode=str, decode=decode)

@app.task
def by_default(value):
    return value

@app.task(executor="thread")
def in_thread(value):
    return value

@app.task
async def on_loop(value):
    return value

@app.task(executor="process")
def in_process(value):
    return value

@app.task
async def with_step(ctx: Context):
    async def half():
        return Fraction(1, 2)
    await ctx.astep("half", half)
"""
DECODING_CALLER = """
import asyncio, os, pathlib
from tasks import *

os.environ["CALLER"] = str(os.getpid())

def show(_):
    print(*(path := pathlib.Path("places")).read_text().split())
    path.unlink()

async def call():
    async with app:
        await (await in_thread.aenqueue(Fraction(1, 2))).aresult(50)

for task in (in_thread, on_loop, in_process, by_default):
    show(task.enqueue(Fraction(1, 2)).result(50))
show(with_step.enqueue().result(50))
show(asyncio.run(call()))
"""


@pytest.mark.slow
def test_decode_runs_where_the_serialization_page_says(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tasks.py").write_text(DECODING_TASKS)
    with running_worker("echomq worker tasks:app --process-pool-size 1", tmp_path, tmp_path / "home"):
        assert run_program(DECODING_CALLER, tmp_path / "home") == [
            "caller thread thread caller",
            "caller thread thread caller",
            "caller thread main main caller",  # A task process runs its job in its main thread.
            "caller thread main main caller",
            "loop loop",
            "loop thread thread loop",
        ]
