"""Where a stop lands in a task and its libraries. It depends on bytecode, so run this on every version of Python."""

import contextlib
import logging
import os
import queue
import random
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from textwrap import indent
from typing import Any

import pytest

from echomq._utils.interrupts import Interrupt, interruptible

# `stop()` is a native call, during which the stop is requested. `log` records how far the code gets.
LIBRARY = """
def fetch(): stop(); log("fetched"); return 1
def fail(): stop(); raise OSError
def after_stop(function): stop(); function()

@contextlib.contextmanager
def atomic(begin=int, commit=int, roll_back=int):
    begin(); log("begin")
    try: yield
    except BaseException: log("rollback"); roll_back(); raise
    commit(); log("commit")

def ignore(function):
    try: function()
    except BaseException: log("ignored")

def use_lock(*_):
    log("acquire"); sum(range(200)); log("release")

def compute():
    while True: use_lock()
def spin():
    while True: pass
def recurse(depth=99):
    return recurse(depth - 1) + recurse(depth - 1) if depth else use_lock() or 0
def loop_natively():
    any(map(use_lock, iter(int, 1)))
def poll():
    while True: use_lock(); time.sleep(0.05)
def retry():
    while True:
        try: use_lock(); raise OSError
        except OSError: time.sleep(0.05)
def wait_then_finish():
    time.sleep(0.7)
    for _ in range(3): use_lock()
def retry_recursively(left=100):
    assert left; use_lock(); time.sleep(0.05); retry_recursively(left - 1)
"""

TASKS = {
    "library call finishes": ("fetch(); log('next')", "fetched"),
    "last call": ("return fetch()", "fetched"),
    "loop without calls": ("stop()\nwhile True: pass", ""),
    "conditional loop in a block": ("with atomic():\n  n = fetch()\n  while n: n += 1", "begin fetched rollback"),
    "handler sees native call": ("try: stop()\nexcept Stop: log('caught'); raise", "caught"),
    "handler sees returned call": ("try: return fetch()\nexcept Stop: log('caught'); raise", "fetched caught"),
    "block is rolled back": ("with atomic(): n = fetch() + 1", "begin fetched rollback"),
    "decorator rolls back": ("atomic()(lambda: fetch())()", "begin fetched rollback"),
    "no block begins": ("stop()\nwith atomic(): log('body')", ""),
    "entered block exits": ("with atomic(begin=lambda: [stop(), int()]): log('body')", "begin rollback"),
    "exit finishes": ("with atomic(commit=lambda: [stop(), int()]): pass\nlog('next')", "begin commit"),
    "acquired before try": ("n = fetch()\ntry: log('body')\nfinally: log('released')", "fetched released"),
    "acquired by helper": ("n = (lambda: fetch())()\ntry: log('body')\nfinally: log('released')", "fetched released"),
    "acquired inside try": ("n = 0\ntry: n = fetch(); log('body')\nfinally: log(str(n))", "fetched 1"),
    "acquired in earlier try": (
        "try: n = fetch()\nexcept OSError: return\ntry: log('body')\nfinally: log('released')",
        "fetched released",
    ),
    "finally finishes": ("try: int()\nfinally: stop(); log('released')\nlog('next')", "released"),
    "cleanup after error finishes": (
        "try:\n  with atomic(): fail()\nexcept OSError: log('handled')\nlog('next')",
        "begin rollback handled",
    ),
    "replaced by cleanup": (
        "for _ in 1, 2:\n  try:\n    with atomic(roll_back=lambda: 1 / 0): stop()\n  except Exception: log('error')",
        "begin rollback error",
    ),
    "swallowed by library": ("ignore(lambda: [stop(), log('body')]); log('next')", "ignored"),
    "caught on purpose": ("try: stop()\nexcept Stop: pass\nlog('saved'); raise Stop", "saved"),
    "suppressed on purpose": ("with contextlib.suppress(Stop): stop()\nlog('saved'); raise Stop", "saved"),
}


class Stop(BaseException):
    pass


def run_until_stopped(body: str, *, grace_s: float | None = None) -> tuple[list[str], Stop]:
    """Run a task that is installed beside its library, and return its log and its exception."""
    log, interrupt, requested = list[str](), Interrupt(0, package="shop"), queue.SimpleQueue[None]()
    reached = queue.SimpleQueue[object]()

    def request() -> None:
        reached.get()
        interrupt.request(Stop(), grace_s)
        requested.put(None)

    stop: Any = partial(list, zip(map(reached.put, [None]), iter(requested.get, 0), strict=False))
    library: dict[str, Any] = {"contextlib": contextlib, "time": time, "Stop": Stop, "log": log.append, "stop": stop}
    exec(compile(LIBRARY, "site-packages/library.py", "exec"), library)
    shop: dict[str, Any] = library | {"__name__": "shop.tasks"}
    exec(compile(f"def task():\n{indent(body, '  ')}", "site-packages/shop/tasks.py", "exec"), shop)
    threading.Thread(target=request, daemon=True).start()
    with pytest.raises(Stop) as caught, interrupt:
        interruptible(shop["task"])()
    return log, caught.value


@pytest.mark.parametrize("name", TASKS)
def test_stop_replaces_the_next_call_outside_cleanup(name: str) -> None:
    body, expected = TASKS[name]
    assert run_until_stopped(body)[0] == expected.split()


@pytest.mark.slow
@pytest.mark.parametrize(
    "function", ["compute", "spin", "recurse", "loop_natively", "poll", "retry", "retry_recursively"]
)
def test_library_that_never_returns_is_stopped_between_its_calls(function: str) -> None:
    log, _ = run_until_stopped(f"after_stop({function})")
    assert log.count("acquire") == log.count("release")


@pytest.mark.slow
def test_library_that_was_only_blocked_finishes() -> None:
    log, _ = run_until_stopped("after_stop(wait_then_finish); log('next')")
    assert log == ["acquire", "release"] * 3


@pytest.mark.parametrize("fallback", ["while True: time.sleep(0.001)", "time.sleep(0.02); task()"])
def test_endless_fallback_in_an_except_clause_is_stopped(fallback: str) -> None:
    run_until_stopped(f"try: fail()\nexcept OSError:\n  {fallback}", grace_s=0.1)


def test_error_names_the_slow_call_and_ends_in_the_task() -> None:
    _, error = run_until_stopped("fetch()\nlog('next')")
    assert 'tasks.py", line 2' in error.__notes__[0]
    assert traceback.extract_tb(error.__traceback__)[-1][:2] == ("site-packages/shop/tasks.py", 3)


@pytest.fixture
def frequent_switches() -> Iterator[None]:
    previous = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(previous)


@pytest.mark.usefixtures("frequent_switches")
@pytest.mark.parametrize("count", [200, pytest.param(20_000, marks=pytest.mark.extended)])
def test_random_stops_leave_shared_objects_intact(count: int) -> None:
    pool, semaphore, logger = queue.Queue[int](), threading.Semaphore(2), logging.Logger("task")
    pool.put(1)

    @contextlib.contextmanager
    def borrow() -> Iterator[int]:
        item = pool.get(timeout=30)
        try:
            yield item
        finally:
            pool.put(item)

    def task(on_start: Callable[[], None]) -> None:
        on_start()
        while True:
            with semaphore, borrow() as item:
                logger.warning("%s", item)

    def run(seed: int) -> None:
        with pytest.raises(Stop), Interrupt(0) as interrupt:
            interruptible(task)(threading.Timer(random.Random(seed).random() / 1000, interrupt.request, [Stop()]).start)

    with contextlib.closing(logging.FileHandler(os.devnull)) as handler, ThreadPoolExecutor(3) as threads:
        logger.addHandler(handler)
        list(threads.map(run, range(count)))
    assert (pool.qsize(), semaphore._value) == (1, 2)
