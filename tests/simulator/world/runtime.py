"""Points the standard library's threads, locks and event loops, and echomq's clock and sockets, at a simulation."""

import asyncio
import gc
import importlib
import logging
import os
import pkgutil
import queue
import secrets
import socket
import sys
import threading
import warnings
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache
from random import Random
from typing import Any
from unittest.mock import patch

from greenlet import getcurrent

import echomq
from echomq._stopping import interrupts
from echomq._stopping.frame_tracer import FrameTracer
from echomq._utils.clock import use_sources
from echomq.connector import network as connector_network
from echomq.connector.aio.connection import AsyncConnection
from echomq.connector.sync import connection as sync_connection
from echomq.engine.worker.ack.sending import PendingAck
from echomq.engine.worker.job import ActiveJob
from echomq.serialization.durable import codec_for
from tests.simulator.world.kernel import EPOCH, Kernel, Thread, WaitQueue, current_thread, is_simulated
from tests.simulator.world.network import EventLoop, Network, Socket


class _Time:
    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel

    def time_ns(self) -> int:
        return EPOCH * 10**9 + int(self._kernel.now * 1e9)

    def monotonic(self) -> float:
        return self._kernel.now

    def sleep(self, seconds: float, /) -> None:
        current_thread().block(seconds)


class _Lock:
    def __init__(self) -> None:
        self._owner: object = None
        self._waiters = WaitQueue()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._owner is not None:
            limit = (None if timeout < 0 else timeout) if blocking else 0
            if not self._waiters.wait_for(lambda: self._owner is None, limit):
                return False
        self._owner = getcurrent()
        return True

    def release(self) -> None:
        self._owner = None
        self._waiters.notify_all()

    def locked(self) -> bool:
        return self._owner is not None

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()


class _RLock(_Lock):
    _depth = 0

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        is_acquired = self._is_owned() or super().acquire(blocking, timeout)
        self._depth += is_acquired
        return is_acquired

    def release(self) -> None:
        if not self._is_owned():
            raise RuntimeError("cannot release un-acquired lock")
        self._depth -= 1
        if not self._depth:
            super().release()

    def _is_owned(self) -> bool:
        return self._owner is getcurrent()


class _SimpleQueue:
    def __init__(self) -> None:
        self._items = deque[object]()
        self._waiters = WaitQueue()

    def put(self, item: object) -> None:
        self._items.append(item)
        self._waiters.notify_all()

    def get(self, block: bool = True, timeout: float | None = None) -> object:
        if not self._waiters.wait_for(lambda: self._items, timeout if block else 0):
            raise queue.Empty
        return self._items.popleft()

    def empty(self) -> bool:
        return not self._items


class _Task(asyncio.Task[Any]):
    """Unlike the built-in class, this one can be given another hash."""


class _LogHandler(logging.Handler):
    def __init__(self, on_log: Callable[[logging.LogRecord], None]) -> None:
        super().__init__()
        self._on_log = on_log

    def emit(self, record: logging.LogRecord) -> None:
        self._on_log(record)


@cache
def import_product() -> None:
    """Import what echomq imports lazily, so that no module keeps a simulated lock."""
    unused = {"cli", "contrib", "dashboard", "embedded", "observability", "supervisor", "testing"}
    for package in pkgutil.iter_modules(echomq.__path__):
        if package.name not in unused:
            for module in pkgutil.walk_packages([f"{echomq.__path__[0]}/{package.name}"], f"echomq.{package.name}."):
                importlib.import_module(module.name)


@cache
def _find_importers(name: str, value: object) -> list[object]:
    """Return the modules of echomq that have imported a value by its name."""
    modules = [module for module_name, module in sys.modules.items() if module_name.startswith("echomq.")]
    return [module for module in modules if vars(module).get(name) is value]


@contextmanager
def virtual_runtime(network: Network, random: Random, on_log: Callable[[logging.LogRecord], None]) -> Iterator[None]:
    """Run the block with everything replaced, and then dispose of the simulated processes."""
    import_product()
    with ExitStack() as stack:
        stack.enter_context(use_sources(_Time(network.kernel), random))
        for name in ("echomq", "asyncio"):
            logger = logging.getLogger(name)
            stack.enter_context(patch.multiple(logger, handlers=[_LogHandler(on_log)], propagate=False))
        # The log threads and the signal handlers belong to the interpreter, which all simulated processes share.
        stack.enter_context(patch("echomq.wiring.worker.queue_records", nullcontext))
        stack.enter_context(patch("echomq.wiring.worker.stop_on_sigterm", lambda *_, **__: nullcontext()))
        for owner, name, replacement in _replacements(network):
            original = getattr(owner, name)
            for each in (owner, *_find_importers(name, original)):
                stack.enter_context(patch.object(each, name, _if_simulated(replacement, original)))
        stack.enter_context(_ordered_hashes())
        stack.callback(sys.set_asyncgen_hooks, *sys.get_asyncgen_hooks())
        sys.set_asyncgen_hooks(None, _close_generator)
        stack.callback(network.server.close)
        stack.callback(network.kernel.close)
        yield


@contextmanager
def deferred_collection() -> Iterator[None]:
    """Collect garbage only at the end, because finalizers would run at moments that depend on earlier simulations.

    The coroutines of killed processes are finalized without their event loop, so their complaints are ignored.
    """
    with warnings.catch_warnings(), patch.object(sys, "unraisablehook", lambda _: None):
        warnings.simplefilter("ignore", ResourceWarning)
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        gc.disable()
        gc.freeze()  # Spares the collections below from scanning older objects.
        try:
            yield
        finally:
            _collect()
            gc.unfreeze()
            gc.enable()


def _collect() -> None:
    closed_loop = asyncio.BaseEventLoop()
    closed_loop.close()
    asyncio._set_running_loop(closed_loop)  # Otherwise finalizers would leave tasks on the default loop.
    logging.disable()
    try:
        # Finalizers create more garbage, and may fill this cache again, whose keys lead to the application.
        while gc.collect() or codec_for.cache_info().currsize:
            codec_for.cache_clear()
    finally:
        logging.disable(logging.NOTSET)
        asyncio._set_running_loop(None)


def _close_generator(generator: Any) -> None:
    if is_simulated() and (loop := asyncio._get_running_loop()):
        loop.call_soon(loop.create_task, generator.aclose())


def _replacements(network: Network) -> list[tuple[object, str, Callable[..., object]]]:
    threads: dict[threading.Thread, Thread] = {}
    objects: dict[Thread, threading.Thread] = {}

    def start(thread: threading.Thread) -> None:
        threads[thread] = network.kernel.spawn(current_thread().process, thread.run, is_daemon=thread.daemon)
        objects[threads[thread]] = thread

    def join(thread: threading.Thread, timeout: float | None = None) -> None:
        threads[thread].exited.wait_for(lambda: threads[thread].dead, timeout)

    def watch_for_safe_point(interrupt: interrupts.Interrupt) -> None:
        """A greenlet cannot be traced on its own. Its safe points are the ends of its waits and of shielded calls."""

        def check() -> None:
            if interrupt._is_allowed:
                interrupt.raise_if_due()

        if interrupt._thread_id == current_thread().ident:
            check()
        elif interrupt._thread_id:
            network.kernel.threads[interrupt._thread_id - 1].after_wait = check

    def run(coroutine: Any) -> object:
        return EventLoop(network).run_until_complete(coroutine)

    return [
        (threading.Thread, "start", start),
        (threading.Thread, "join", join),
        (threading, "Lock", _Lock),
        (threading, "_allocate_lock", _Lock),
        (threading, "RLock", _RLock),
        (threading, "get_ident", lambda: current_thread().ident),
        (threading, "current_thread", lambda: objects.get(current_thread(), threading.main_thread())),
        (queue, "SimpleQueue", _SimpleQueue),
        (asyncio, "run", run),
        (interrupts.Interrupt, "_sample", watch_for_safe_point),
        (interrupts.Interrupt, "_start_sampling", lambda *_: None),
        (FrameTracer, "watch", lambda *_: None),
        (secrets, "token_bytes", Random(0).randbytes),  # The nonces of encrypted values.
        (os, "getpid", lambda: 1),
        (socket, "gethostname", lambda: current_thread().process.name),
        (connector_network, "_connect_unix_socket", lambda *_: Socket(network)),
        (sync_connection, "_create_poller", lambda sock: sock.poll),
    ]


def _if_simulated(replacement: Callable[..., object], original: Callable[..., object]) -> Callable[..., object]:
    """Leave the real threads of the test process alone."""

    def call(*args: object, **kwargs: object) -> object:
        return (replacement if is_simulated() else original)(*args, **kwargs)

    return call


@contextmanager
def _ordered_hashes() -> Iterator[None]:
    """Make the order of sets independent of memory addresses, for the classes whose instances echomq keeps in sets."""
    serials: dict[int, tuple[int, object]] = {}

    def serial(instance: object) -> int:
        return serials.setdefault(id(instance), (len(serials), instance))[0]

    with ExitStack() as stack:
        for cls in (_Task, ActiveJob, PendingAck, AsyncConnection):
            stack.enter_context(patch.object(cls, "__hash__", serial))
        for module in (asyncio, asyncio.tasks):
            stack.enter_context(patch.object(module, "Task", _Task))
        yield
