"""All that a task can raise or return to hurt whoever runs it, by name, and a task of each kind that does it."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from typing import Any, NoReturn

from echomq import EchoMQ

__all__ = ["RAISED", "RETURNED", "app", "by_kind"]

app = EchoMQ("valkey://nowhere.invalid:1")


class NoText(Exception):
    def __str__(self) -> str:
        raise ValueError("no text for you")


class TextIsNoText(Exception):
    def __str__(self) -> str:
        return 7  # type: ignore[return-value]  # noqa: PLE0307 - the misdeed under test


class TextExits(Exception):
    def __str__(self) -> str:
        raise SystemExit(9)


class Untouchable(Exception):
    """Nothing can be asked of it."""

    def __getattribute__(self, name: str) -> NoReturn:
        raise RuntimeError(f"no {name} for you")


class Liar(Exception):
    """Says that it is something else."""

    @property  # type: ignore[misc]  # the misdeed under test
    def __class__(self) -> type:
        raise RuntimeError("no class for you")


class _Nameless(type):
    def __getattribute__(cls, name: str) -> object:
        if name in ("__qualname__", "__module__", "__name__"):
            raise RuntimeError(f"no {name} for you")
        return super().__getattribute__(name)


class OfNamelessType(Exception, metaclass=_Nameless):
    """Its type has no name."""


class Bottomless(BaseExceptionGroup[BaseException]):
    @property
    def exceptions(self) -> tuple[BaseException, ...]:
        raise RuntimeError("no members for you")


class Unpicklable(Exception):
    def __init__(self) -> None:
        super().__init__("it holds a lock")
        self.lock = threading.Lock()


class NoWay(BaseException):
    """No Exception, so that nothing catches it by chance."""


def _deep_group() -> BaseException:
    group: BaseException = ValueError("innermost")
    for _ in range(500):
        group = BaseExceptionGroup("level", [group])
    return group


def _circle() -> BaseException:
    one, other = ValueError("one"), ValueError("other")
    one.__cause__, other.__cause__ = other, one
    return one


def _endless(depth: int = 0) -> int:
    return _endless(depth + 1) + 1


def _runs_deep() -> NoReturn:
    _endless()
    raise AssertionError


RAISED: dict[str, BaseException | Callable[[], BaseException]] = {
    "ten megabytes": lambda: ValueError("x" * 10_000_000),
    "half a surrogate pair": ValueError("\ud800 \udcff"),
    "control characters": ValueError("a\x00b\x1b[31m"),
    "no text": NoText(),
    "text is no text": TextIsNoText(),
    "text exits": TextExits(),
    "untouchable": Untouchable(),
    "liar": Liar(),
    "nameless type": OfNamelessType(),
    "group": ExceptionGroup("many", [ValueError(str(n)) for n in range(10_000)]),
    "group of base exceptions": BaseExceptionGroup("g", [SystemExit(1), KeyError("k")]),
    "deep group": _deep_group,
    "bottomless group": lambda: Bottomless("g", [ValueError("x")]),
    "circle of causes": _circle,
    "unpicklable": Unpicklable(),
    "base exception": NoWay("out"),
    "exit": SystemExit(3),
    "generator exit": GeneratorExit(),
    "stop iteration": StopIteration("value"),
    "stop async iteration": StopAsyncIteration(),
    "cancelled by itself": asyncio.CancelledError("not the worker"),
    "memory": MemoryError(),
    "recursion": _runs_deep,
    "unicode": UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"),
}


class _NoForm:
    def __await__(self) -> NoReturn:
        raise RuntimeError("nobody awaits me")


def _cyclic() -> list[Any]:
    circle: list[Any] = []
    circle.append(circle)
    return circle


RETURNED: dict[str, Callable[[], object]] = {
    "an object": object,
    "a function": lambda: _cyclic,
    "a circle": _cyclic,
    "half a surrogate pair": lambda: "\ud800",
    "a key that is no text": lambda: {(1, 2): 3},
    "a lock": threading.Lock,
    "something to await": _NoForm,
}


def act(how: str) -> Any:
    if how in RAISED:
        what = RAISED[how]
        raise what if isinstance(what, BaseException) else what()
    return RETURNED[how]() if how in RETURNED else how


@app.task(name="coroutine", backoff=7)
async def coroutine(how: str) -> Any:
    await asyncio.sleep(0)
    return act(how)


@app.task(name="coroutine_at_once", backoff=7)
async def coroutine_at_once(how: str) -> Any:
    return act(how)


@app.task(name="generator", backoff=7)
async def generator(how: str) -> AsyncIterator[Any]:
    act(how)
    none: list[Any] = []
    for nothing in none:
        yield nothing


@app.task(name="thread", backoff=7)
def thread(how: str) -> Any:
    return act(how)


@app.task(name="process", cpu=True, backoff=7)
def process(how: str) -> Any:
    return act(how)


by_kind: dict[str, Any] = {task.name: task for task in (coroutine, coroutine_at_once, generator, thread, process)}
