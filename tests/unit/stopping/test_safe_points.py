"""Where a stop lands in a task and its libraries. It depends on bytecode, so run this on every version of Python."""

import asyncio
import contextlib
import logging
import os
import queue
import random
import sys
import threading
import time
import tomllib
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path
from textwrap import indent
from typing import Any

import pytest

from echomq._stopping.interrupts import Interrupt, interruptible
from echomq._stopping.safe_points import NEWEST_KNOWN_PYTHON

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

def passes_on(function):
    return lambda: function()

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
    "acquired in inner try": (
        "n = 0\ntry:\n  try: n = fetch()\n  except OSError: return\n  log('body')\nfinally: log(str(n))",
        "fetched 1",
    ),
    "acquired in a loop": (
        "n = 0\nwhile not n: n = fetch()\ntry: log('body')\nfinally: log('released')",
        "fetched released",
    ),
    "helper's block is rolled back": (
        "def save():\n  with atomic(): return fetch()\nn = save(); log('next')",
        "begin fetched rollback",
    ),
    "decorated task is rolled back": (
        "def save():\n  with atomic(): return fetch()\nn = save(); return n",
        "begin fetched rollback",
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

# Each helper acquires a client with `get()`. `guard` is a lock.
HELPERS = {
    "plain": "return get()",
    "try": "try: return get()\nexcept Empty: raise OSError",
    "try with variable": "try: client = get()\nexcept Empty: raise OSError\nreturn client",
    "try with else": "try: client = get()\nexcept Empty: raise OSError\nelse: return client",
    "finally": "try: return get()\nfinally: int()",
    "with": "with guard: return get()",
    "with and variable": "with guard: client = get(); count = 1\nreturn client",
    "nested blocks": "with guard:\n  try: return get()\n  except Empty: raise OSError",
    "with an attribute": "with Lease.lock: return get()",
    "conditional": "try: return get() if guard else None\nexcept Empty: raise OSError",
    "or": "try: return get() or None\nexcept Empty: raise OSError",
    "tuple": "try: client, _ = get(), 1\nexcept Empty: raise OSError\nreturn client",
    "attribute": "with guard: state.client = get()\nreturn state.client",
    "fallback": "try: raise Empty\nexcept Empty:\n  with guard: return get()",
    "retry": "while True:\n  try: return get()\n  except Empty: pass",
    "retry until set": "client = 0\nwhile not client:\n  try: client = get()\n  except Empty: pass\nreturn client",
    "retry with break": "for _ in 1, 2:\n  try: client = get(); break\n  except Empty: pass\nreturn client",
}

# Each of these calls `acquire`, and gives the client back with `put` whatever happens afterwards.
BORROWERS = {
    "before try": "client = acquire()\ntry: use(client)\nfinally: put(client)",
    "inside try": "client = None\ntry: client = acquire(); use(client)\nfinally:\n  if client: put(client)",
    "in earlier block": "try: client = acquire()\nexcept OSError: return\ntry: use(client)\nfinally: put(client)",
    "under a lock": "with guard: client = acquire()\ntry: use(client)\nfinally: put(client)",
    "generator": "for client in generate():\n  try: use(client)\n  finally: put(client)",
    "contextmanager": "with borrow() as client: use(client)",
    "class": "with Lease() as client: use(client)",
    "exit stack": "with contextlib.ExitStack() as stack: use(stack.enter_context(Lease()))",
    "open and close": "lease = Lease()\ntry: lease.open(); use(lease.client)\nfinally: lease.__exit__()",
}
BORROWING = """
guard, state = threading.Semaphore(100), threading.local()

def generate():
    try: client = acquire()
    except Empty: return
    yield client

@contextlib.contextmanager
def borrow():
    client = acquire()
    try: yield client
    finally: put(client)

class Lease:
    client, lock = None, threading.Semaphore(100)
    def open(self):
        with guard: self.client = acquire()
    def __enter__(self):
        self.open()
        return self.client
    def __exit__(self, *_):
        if self.client: put(self.client)
"""

# Each of these ends with a transaction, in which `write` is the last call.
TRANSACTIONS = {
    "statement": "def save():\n  with atomic(): write()",
    "variable": "def save():\n  with atomic(): row = write()\n  return row",
    "attribute": "def save():\n  with atomic(): save.row = write()",
    "condition": "def save():\n  with atomic():\n    if write() == 2: log('other')",
    "named manager": "def save():\n  manager = atomic()\n  with manager: write()",
    "choice of managers": "def save(lock=threading.Lock()):\n  with atomic() if lock else lock: write()",
    "inside a lock": "def save(lock=threading.Lock()):\n  with lock, atomic(): write()",
    "around a lock": "def save(lock=threading.Lock()):\n  with atomic(), lock: write()",
    "exit stack": "def save():\n  with contextlib.ExitStack() as stack: stack.enter_context(atomic()); write()",
    "inner try": "def save():\n  with atomic():\n    try: write()\n    except OSError: pass",
    "inner except": "def save():\n  with atomic():\n    try: 1 / 0\n    except Exception: write()",
    "inner finally": "def save():\n  with atomic():\n    try: int()\n    finally: write()",
    "before a block": "def save():\n  with atomic(): write()\n  try: log('body')\n  finally: pass",
    "return": "def save():\n  with atomic(): return (lambda: write())()",
    "decorator": "@atomic()\ndef save(): return write()",
    "two decorators": "@atomic()\n@passes_on\ndef save(): return write()",
}
CALLERS = (
    "save(); log('next')",
    "row = save()\ntry: log('body')\nfinally: pass",
    "row = None\ntry: row = save()\nfinally: str(row)",
    "save.result = save()",
)

# The first coroutine is at work when the stop is requested.
COROUTINES = {
    "blocking": "async def work(n):\n  n or stop()\n  log('work')",
    "yielding": "async def work(n):\n  await asyncio.sleep(0)\n  n or stop()\n  log('work')",
    "sleeping": "async def work(n):\n  n or threading.Timer(0.01, stop).start()\n  await asyncio.sleep(5); log('work')",
    "in a callback": (
        "async def work(n):\n  n or asyncio.get_running_loop().call_soon(lambda: [stop(), log('work')])\n"
        "  await asyncio.sleep(5); log('work')"
    ),
    "slow cleanup": (
        "async def work(n):\n  if n: await asyncio.sleep(5); log('work')\n"
        "  try: stop(); log('work')\n  finally: await asyncio.sleep(0.01)"
    ),
}
GATHER = """
async def main():
    try: await asyncio.gather(*map(work, range(5)), return_exceptions=True); log('gathered')
    finally: await asyncio.sleep(0); log('closed')
"""


def write_borrower(borrower: str, *helpers: str) -> str:
    """Return the source of `work`, which gets a client from `get0` through a chain of helpers, innermost first."""
    source = BORROWING + f"def work():\n{indent(BORROWERS[borrower], '  ')}\n"
    for level, name in enumerate(helpers):
        body = HELPERS[name].replace("get()", f"get{level}()")
        source += f"def get{level + 1}():\n{indent(body, '  ')}\n"
    return source + f"acquire = get{len(helpers)}\n"


class Stop(BaseException):
    pass


def run_until_stopped(body: str, *, module: str = "", grace_s: float | None = None) -> tuple[list[str], Stop]:
    """Run a task that is installed beside its library, and return its log and its exception."""
    log, interrupt, requested = list[str](), Interrupt(0, package="shop"), queue.SimpleQueue[None]()
    reached = queue.SimpleQueue[object]()

    def request() -> None:
        reached.get()
        interrupt.request(Stop(), grace_s)
        requested.put(None)

    stop: Any = partial(list, zip(map(reached.put, [None]), iter(requested.get, 0), strict=False))
    library: dict[str, Any] = {"contextlib": contextlib, "time": time, "Stop": Stop, "log": log.append, "stop": stop}
    library["asyncio"] = asyncio
    exec(compile(LIBRARY, "site-packages/library.py", "exec"), library)
    shop: dict[str, Any] = library | {"__name__": "shop.tasks", "threading": threading, "Empty": queue.Empty}
    exec(compile(module, "site-packages/shop/helpers.py", "exec"), shop)
    exec(compile(f"def task():\n{indent(body, '  ')}", "site-packages/shop/tasks.py", "exec"), shop)
    threading.Thread(target=request, daemon=True).start()
    with pytest.raises(Stop) as caught, interrupt:
        interruptible(shop["task"])()
    return log, caught.value


@pytest.mark.parametrize("name", TASKS)
def test_stop_replaces_the_next_call_outside_cleanup(name: str) -> None:
    body, expected = TASKS[name]
    assert run_until_stopped(body)[0] == expected.split()


@pytest.mark.parametrize("name", TRANSACTIONS)
@pytest.mark.parametrize("write", ["fetch", "stop"], ids=["python", "native"])
def test_transaction_rolls_back_whatever_follows_it(name: str, write: str) -> None:
    module = f"write = {write}\n{TRANSACTIONS[name]}"
    logs = [[line for line in run_until_stopped(body, module=module)[0] if line != "fetched"] for body in CALLERS]
    assert logs == [["begin", "rollback"]] * len(CALLERS)


@pytest.mark.parametrize("name", COROUTINES)
def test_event_loop_of_the_task_stops(name: str) -> None:
    body = "try: asyncio.run(main()); log('next')\nexcept Stop: log('caught'); raise"
    assert run_until_stopped(body, module=COROUTINES[name] + GATHER)[0] == ["closed", "caught"]


@pytest.mark.parametrize("name", ["sleeping", "slow cleanup"])
def test_native_event_loop_has_its_tasks_cancelled(name: str) -> None:
    pytest.importorskip("uvloop")
    body = "try: uvloop.run(main())\nexcept asyncio.CancelledError: raise Stop"
    assert run_until_stopped(body, module=f"import uvloop\n{COROUTINES[name]}{GATHER}")[0] == ["closed"]


@pytest.mark.parametrize(
    ("main", "body", "expected"),
    [
        ("stop(); log('work')", "try: asyncio.run(main())\nexcept Stop: log('caught')\nlog('saved')", "caught saved"),
        ("try: stop()\n  except Stop: pass\n  await asyncio.sleep(0.01); log('saved')", "asyncio.run(main())", "saved"),
        ("await asyncio.sleep(0.01); log('closed')", "try: int()\nfinally: stop(); asyncio.run(main())", "closed"),
    ],
    ids=["caught by the task", "caught by a coroutine", "loop of a cleanup"],
)
def test_event_loop_leaves_time_to_clean_up(main: str, body: str, expected: str) -> None:
    assert run_until_stopped(f"{body}\nraise Stop", module=f"async def main():\n  {main}")[0] == expected.split()


@pytest.mark.parametrize(
    "call", ["work()", "asyncio.create_task(work())", "asyncio.gather(work())"], ids=["main", "awaited", "gathered"]
)
@pytest.mark.parametrize(
    ("start", "cleanup"),
    [
        ("kept = asyncio.create_task(other_task()); await asyncio.sleep(0)", "pass"),
        ("kept = generator(); await anext(kept)", "pass"),
        ("pass", "run(close())"),
    ],
    ids=["other task", "generator", "second loop"],
)
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_stop_that_has_left_the_event_loop_spares_the_cleanup(loop: str, call: str, start: str, cleanup: str) -> None:
    pytest.importorskip(loop)
    module = f"""
from {loop} import run
async def close(): await asyncio.sleep(0.1); log('closed')
async def work(): stop(); log('work')
async def other_task():
  try: await asyncio.sleep(60)
  finally: await close()
async def generator():
  try: yield
  finally: await close()
async def main():
  global kept
  {start}
  await {call}
"""
    body = f"try: run(main())\nexcept asyncio.CancelledError: raise Stop\nfinally: {cleanup}"
    assert run_until_stopped(body, module=module, grace_s=0.2)[0] == ["closed"]


@pytest.mark.parametrize("borrower", BORROWERS)
@pytest.mark.parametrize(
    "get", ["fetch", "functools.partial(next, map(len, map(str, iter(stop, 0))))"], ids=["python", "native"]
)
def test_client_that_a_helper_is_about_to_return_is_given_back(borrower: str, get: str) -> None:
    pool = f"import functools\nget0, use, put = {get}, int, lambda _: log('put')\n"
    logs = {name: run_until_stopped("work()", module=pool + write_borrower(borrower, name))[0] for name in HELPERS}
    assert [name for name, log in logs.items() if log.count("put") != 1] == []


@pytest.mark.slow
@pytest.mark.parametrize("borrower", BORROWERS)
def test_client_is_given_back_after_a_long_wait(borrower: str) -> None:
    """After a wait, the frames of libraries and of cleanup code have safe points too."""
    pool = "def get0():\n  try: pass\n  finally: stop(); time.sleep(0.5)\n  return 1\n"
    pool += "use, put = int, lambda _: log('put')\n"
    module = pool + write_borrower(borrower, "try", "with")
    assert run_until_stopped("work()", module=module, grace_s=1)[0] == ["put"]


@pytest.mark.parametrize("helper", HELPERS)
def test_result_that_a_step_is_about_to_return_is_kept(helper: str) -> None:
    module = "from echomq._stopping.interrupts import interruptible, shielded\nget0 = fetch\n"
    module += write_borrower("before try", helper)
    body = "shielded(lambda: log(str(interruptible(acquire, keeps_result=True)())))(); log('next')"
    assert run_until_stopped(body, module=module)[0] == ["fetched", "1"]


def test_transaction_that_ends_a_step_commits_with_the_step() -> None:
    module = (
        "from echomq._stopping.interrupts import interruptible, shielded\nwrite = fetch\n" + TRANSACTIONS["variable"]
    )
    body = "shielded(lambda: log(str(interruptible(save, keeps_result=True)())))(); log('next')"
    assert run_until_stopped(body, module=module)[0] == ["begin", "fetched", "commit", "1"]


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


def test_bytecode_is_read_up_to_the_newest_supported_python() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    minors = [int(each.rpartition(".")[2]) for each in project["classifiers"] if " :: Python :: 3." in each]
    assert (3, max(minors)) == NEWEST_KNOWN_PYTHON


@pytest.fixture
def frequent_switches() -> Iterator[None]:
    previous = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(previous)


@pytest.mark.usefixtures("frequent_switches")
@pytest.mark.parametrize("count", [200, pytest.param(20_000, marks=pytest.mark.extended)])
def test_random_stops_leave_shared_objects_intact(count: int) -> None:
    """Each job borrows from a shared pool, in a random way and through up to three random helpers."""
    pool, semaphore, logger = queue.Queue[int](), threading.Semaphore(2), logging.Logger("task")
    pool.put(1)

    def task(work: Callable[[], None], on_start: Callable[[], None]) -> None:
        on_start()
        while True:
            with semaphore:
                work()

    @cache
    def load_work(seed: int) -> Any:
        rng = random.Random(seed)
        source = write_borrower(rng.choice([*BORROWERS]), *rng.choices([*HELPERS], k=rng.randint(0, 3)))
        shop: dict[str, Any] = {"contextlib": contextlib, "threading": threading, "Empty": queue.Empty}
        shop |= {"get0": partial(pool.get, timeout=30), "use": partial(logger.warning, "%s"), "put": pool.put}
        exec(compile(source, "shop.py", "exec"), shop)
        return shop["work"]

    def run(seed: int) -> None:
        work = load_work(seed // 5)  # Jobs that run at the same time often share their code, and so its events.
        interrupt = Interrupt(0)
        timer = threading.Timer(random.Random(seed).random() / 1000, interrupt.request, [Stop()])
        with pytest.raises(Stop), interrupt:
            interruptible(task)(work, timer.start)
        pool.put(pool.get(timeout=30))  # Fail at the first job that loses the client.

    with contextlib.closing(logging.FileHandler(os.devnull)) as handler, ThreadPoolExecutor(3) as threads:
        logger.addHandler(handler)
        list(threads.map(run, range(count)))
    assert (pool.qsize(), semaphore._value) == (1, 2)
