"""Exceptions and return values designed to break a worker, and a task of each kind that produces them by name."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from typing import Any, NoReturn

from echomq import EchoMQ

app = EchoMQ("valkey://nowhere.invalid:1")


class RaisingStrError(Exception):
    def __str__(self) -> str:
        raise ValueError("broken __str__")


class NonStringStrError(Exception):
    def __str__(self) -> str:
        return 7  # type: ignore[return-value]  # noqa: PLE0307 - deliberately broken


class ExitingStrError(Exception):
    def __str__(self) -> str:
        raise SystemExit(9)


class RaisingAttributesError(Exception):
    def __getattribute__(self, name: str) -> NoReturn:
        raise RuntimeError(f"broken {name}")


class RaisingClassError(Exception):
    @property  # type: ignore[misc]
    def __class__(self) -> type:
        raise RuntimeError("broken __class__")


class NamelessMeta(type):
    def __getattribute__(cls, name: str) -> object:
        if name in ("__qualname__", "__module__", "__name__"):
            raise RuntimeError(f"broken {name}")
        return super().__getattribute__(name)


class NamelessError(Exception, metaclass=NamelessMeta):
    pass


class RaisingMembersGroup(BaseExceptionGroup[BaseException]):
    @property
    def exceptions(self) -> tuple[BaseException, ...]:
        raise RuntimeError("broken exceptions")


class UnpicklableError(Exception):
    def __init__(self) -> None:
        super().__init__("holds a lock")
        self.lock = threading.Lock()


class Panic(BaseException):
    pass


class BrokenAwaitable:
    def __await__(self) -> NoReturn:
        raise RuntimeError("must not be awaited")


def nested_group() -> BaseException:
    group: BaseException = ValueError("innermost")
    for _ in range(500):
        group = BaseExceptionGroup("level", [group])
    return group


def cyclic_causes() -> BaseException:
    first, second = ValueError("first"), ValueError("second")
    first.__cause__, second.__cause__ = second, first
    return first


def overflow_stack() -> BaseException:
    return overflow_stack()


def cyclic_list() -> list[Any]:
    items: list[Any] = []
    items.append(items)
    return items


EXCEPTIONS: dict[str, Callable[[], BaseException]] = {
    "huge message": lambda: ValueError("x" * 10_000_000),
    "lone surrogates": lambda: ValueError("\ud800 \udcff"),
    "control characters": lambda: ValueError("a\x00b\x1b[31m"),
    "__str__ raises": RaisingStrError,
    "__str__ returns int": NonStringStrError,
    "__str__ exits": ExitingStrError,
    "attributes raise": RaisingAttributesError,
    "__class__ raises": RaisingClassError,
    "type name raises": NamelessError,
    "huge group": lambda: ExceptionGroup("many", [ValueError(str(n)) for n in range(10_000)]),
    "base exception group": lambda: BaseExceptionGroup("g", [SystemExit(1), KeyError("k")]),
    "nested group": nested_group,
    "group members raise": lambda: RaisingMembersGroup("g", [ValueError("x")]),
    "cyclic causes": cyclic_causes,
    "unpicklable": UnpicklableError,
    "BaseException": Panic,
    "SystemExit": lambda: SystemExit(3),
    "GeneratorExit": GeneratorExit,
    "StopIteration": lambda: StopIteration("value"),
    "StopAsyncIteration": StopAsyncIteration,
    "CancelledError": asyncio.CancelledError,
    "MemoryError": MemoryError,
    "RecursionError": overflow_stack,
    "UnicodeDecodeError": lambda: UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"),
}

RESULTS: dict[str, Callable[[], object]] = {
    "object": object,
    "function": lambda: cyclic_list,
    "cyclic list": cyclic_list,
    "invalid Unicode": lambda: "\ud800",
    "object key": lambda: {object(): 3},
    "lock": threading.Lock,
    "awaitable": BrokenAwaitable,
}


def run_case(case: str) -> Any:
    if case in EXCEPTIONS:
        error = EXCEPTIONS[case]()
        raise error
    return RESULTS[case]() if case in RESULTS else None


@app.task(name="coroutine", backoff=7)
async def coroutine(case: str) -> object:
    await asyncio.sleep(0)
    return run_case(case)


@app.task(name="coroutine_without_await", backoff=7)
async def coroutine_without_await(case: str) -> object:
    return run_case(case)


@app.task(name="generator", backoff=7)
async def generator(case: str) -> AsyncIterator[Any]:
    if (value := run_case(case)) is not None:
        yield value


@app.task(name="thread", backoff=7)
def thread(case: str) -> object:
    return run_case(case)


@app.task(name="process", executor="process", backoff=7)
def process(case: str) -> object:
    return run_case(case)
