"""How `assert_enqueued` looks to a type checker: it takes what the task's `enqueue` takes.

    test.assert_enqueued(welcome, 42)                         # as `welcome.enqueue(42)`
    test.assert_enqueued(welcome, 42, lane="acme", count=1)   # by position, with options
    test.assert_enqueued(welcome, lane="acme")                # with any arguments

The signatures are those of `echomq.tasks.enqueue`, found by the type of the task's `message`. Beside a keyword-only
context, what is given by name is checked at run time only.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, TypeVar, TypeVarTuple, Unpack, overload

from echomq.tasks import EnqueueOptions, Task
from echomq.testing.enqueued import EnqueuedJob

if TYPE_CHECKING:
    from echomq.tasks.enqueue import EnqueueByPosition
    from echomq.tasks.takes import (
        Beside1,
        Beside2,
        Beside3,
        Beside4,
        Beside5,
        Takes,
        Takes1,
        Takes2,
        Takes3,
        Takes4,
        Takes5,
    )

__all__ = ["AssertEnqueued"]

P = ParamSpec("P")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")
E = TypeVar("E")
T_co = TypeVar("T_co", covariant=True)
Ts = TypeVarTuple("Ts")


class _Has(Protocol[T_co]):
    @property
    def message(self) -> T_co: ...


class _TakesNamed(Protocol[P]):
    def _takes(self, *args: P.args, **kwargs: P.kwargs) -> None: ...


class AssertEnqueued:
    """A check of what is enqueued, by `check`: see `AppUnderTest.assert_enqueued`."""

    __slots__ = ("_check",)

    def __init__(
        self, check: Callable[[Task[..., Any], tuple[object, ...], Mapping[str, Any], int | None], list[EnqueuedJob]]
    ) -> None:
        self._check = check

    @overload
    def __call__(
        self, task: Task[..., Any], /, *, count: int | None = None, **options: Unpack[EnqueueOptions]
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self,
        task: "_Has[Takes1[A]]",
        a: A,
        /,
        *,
        count: int | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self,
        task: "_Has[Takes2[A, B]]",
        a: A,
        b: B,
        /,
        *,
        count: int | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self,
        task: "_Has[Takes3[A, B, C]]",
        a: A,
        b: B,
        c: C,
        /,
        *,
        count: int | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self,
        task: "_Has[Takes4[A, B, C, D]]",
        a: A,
        b: B,
        c: C,
        d: D,
        /,
        *,
        count: int | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self,
        task: "_Has[Takes5[A, B, C, D, E]]",
        a: A,
        b: B,
        c: C,
        d: D,
        e: E,
        /,
        *,
        count: int | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self,
        task: "_Has[EnqueueByPosition[Any, *Ts]]",
        /,
        *args: *Ts,
        count: int | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self, task: "_Has[Takes[*Ts]]", /, *args: *Ts, count: int | None = None, **options: Unpack[EnqueueOptions]
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: _Has[_TakesNamed[P]], /, *args: P.args, **kwargs: P.kwargs) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside1[A]]", a: A, /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside2[A, B]]", a: A, b: B, /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside3[A, B, C]]", a: A, b: B, c: C, /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self, task: "_Has[Beside4[A, B, C, D]]", a: A, b: B, c: C, d: D, /, **named: Any
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self, task: "_Has[Beside5[A, B, C, D, E]]", a: A, b: B, c: C, d: D, e: E, /, **named: Any
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside1[A]]", /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside2[A, B]]", /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside3[A, B, C]]", /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside4[A, B, C, D]]", /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside5[A, B, C, D, E]]", /, **named: Any) -> list[EnqueuedJob]: ...
    def __call__(self, task: Any, /, *args: object, **kwargs: Any) -> list[EnqueuedJob]:
        """Check, and return the jobs that fit."""
        __tracebackhide__ = True
        coder = task.definition.schema.arguments(task.definition.encoding)
        # As with options, a parameter of the task goes first.
        count = kwargs.pop("count", None) if coder.foreign(["count"]) else None
        return self._check(task, args, kwargs, count)
