"""How `Task.enqueue` and its kin look to a type checker.

    await welcome.enqueue(42)                         # the function's own parameters, by position or by name
    await welcome.enqueue(42, lane="acme", delay=60)  # by position, with options

No type can say "these parameters, by name too, and these options besides": nothing may stand between ``P.args`` and
``P.kwargs``. So there are several signatures. The first is the function's own; the others take its parameters by
position, whatever they are, and the options. A parameter with a default may be left out in those up to five; a function
of more takes all of them there. For anything else there is `Task.options`. An argument by name is the parameter of
that name where the function has one, and an option only where it has none: here as at run time.

No type can take a keyword-only ``ctx`` out of the function's own signature. So up to five parameters beside one are
seen by position, and arguments by name are checked at run time only.

What a task takes, as a type checker finds it out: by whether the task's own signature is one of these.

Named after how many arguments may be given by position: `Takes2` fits any function that two may be given to, and
`Beside2` one that wants a keyword-only ``ctx`` besides.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Protocol, TypeVar, TypeVarTuple, Unpack, overload

from echomq.tasks.context import Context
from echomq.tasks.message import EnqueueOptions, Message

__all__ = [
    "Beside0",
    "Beside1",
    "Beside2",
    "Beside3",
    "Beside4",
    "Beside5",
    "Enqueue",
    "EnqueueByPosition",
    "EnqueueMany",
    "EnqueueManyByPosition",
    "Takes",
    "Takes0",
    "Takes1",
    "Takes2",
    "Takes3",
    "Takes4",
    "Takes5",
]


Ts = TypeVarTuple("Ts")
A_contra = TypeVar("A_contra", contravariant=True)
B_contra = TypeVar("B_contra", contravariant=True)
C_contra = TypeVar("C_contra", contravariant=True)
D_contra = TypeVar("D_contra", contravariant=True)
E_contra = TypeVar("E_contra", contravariant=True)


class Takes0(Protocol):
    """Something that takes nothing."""

    def _takes(self) -> None: ...


class Takes1(Protocol[A_contra]):
    """Something that may be given one by position."""

    def _takes(self, a: A_contra, /) -> None: ...


class Takes2(Protocol[A_contra, B_contra]):
    """Something that may be given two by position."""

    def _takes(self, a: A_contra, b: B_contra, /) -> None: ...


class Takes3(Protocol[A_contra, B_contra, C_contra]):
    """Something that may be given three by position."""

    def _takes(self, a: A_contra, b: B_contra, c: C_contra, /) -> None: ...


class Takes4(Protocol[A_contra, B_contra, C_contra, D_contra]):
    """Something that may be given four by position."""

    def _takes(self, a: A_contra, b: B_contra, c: C_contra, d: D_contra, /) -> None: ...


class Takes5(Protocol[A_contra, B_contra, C_contra, D_contra, E_contra]):
    """Something that may be given five by position."""

    def _takes(self, a: A_contra, b: B_contra, c: C_contra, d: D_contra, e: E_contra, /) -> None: ...


class Takes(Protocol[*Ts]):
    """Something that takes these, all of them."""

    def _takes(self, *args: *Ts) -> None: ...


class Beside0(Protocol):
    """Something that takes nothing beside its context."""

    def _takes(self, *, ctx: Context) -> None: ...


class Beside1(Protocol[A_contra]):
    """Something that may be given one by position beside its context."""

    def _takes(self, a: A_contra, /, *, ctx: Context) -> None: ...


class Beside2(Protocol[A_contra, B_contra]):
    """Something that may be given two by position beside its context."""

    def _takes(self, a: A_contra, b: B_contra, /, *, ctx: Context) -> None: ...


class Beside3(Protocol[A_contra, B_contra, C_contra]):
    """Something that may be given three by position beside its context."""

    def _takes(self, a: A_contra, b: B_contra, c: C_contra, /, *, ctx: Context) -> None: ...


class Beside4(Protocol[A_contra, B_contra, C_contra, D_contra]):
    """Something that may be given four by position beside its context."""

    def _takes(self, a: A_contra, b: B_contra, c: C_contra, d: D_contra, /, *, ctx: Context) -> None: ...


class Beside5(Protocol[A_contra, B_contra, C_contra, D_contra, E_contra]):
    """Something that may be given five by position beside its context."""

    def _takes(self, a: A_contra, b: B_contra, c: C_contra, d: D_contra, e: E_contra, /, *, ctx: Context) -> None: ...


P = ParamSpec("P")
R = TypeVar("R")
X = TypeVar("X")


class Enqueue(Generic[P, X]):
    """A call with a task's own parameters and, besides, options by name. Returns what `go` makes of both.

    Each option holds for this job alone; without it the task's own does. Durations are seconds or a timedelta.

    lane: the lane that the job waits in; None: in none.
    delay: after how long it is due; at once without it.
    at: the instant at which it is due, a datetime with a time zone, instead of `delay`.
    job: its id: enqueueing the same one again is safe. Without it a new one.
    max_attempts: attempts in all.
    timeout: how long one attempt may take.
    expires_in: a job that has not begun so long after it was due goes to dead; None: never.
    headers: texts by name, for whoever looks at payloads.
    """

    __slots__ = ("_go",)

    def __init__(self, go: Callable[[tuple[object, ...], dict[str, object]], X]) -> None:
        self._go = go

    if TYPE_CHECKING:  # what the signatures below see of the parameters

        def _takes(self, *args: P.args, **kwargs: P.kwargs) -> None: ...

    @overload
    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> X: ...
    @overload
    def __call__(self: "Takes0", /, **options: Unpack[EnqueueOptions]) -> X: ...
    @overload
    def __call__(self: "Takes1[A_contra]", a: A_contra, /, **options: Unpack[EnqueueOptions]) -> X: ...
    @overload
    def __call__(
        self: "Takes2[A_contra, B_contra]", a: A_contra, b: B_contra, /, **options: Unpack[EnqueueOptions]
    ) -> X: ...
    @overload
    def __call__(
        self: "Takes3[A_contra, B_contra, C_contra]",
        a: A_contra,
        b: B_contra,
        c: C_contra,
        /,
        **options: Unpack[EnqueueOptions],
    ) -> X: ...
    @overload
    def __call__(
        self: "Takes4[A_contra, B_contra, C_contra, D_contra]",
        a: A_contra,
        b: B_contra,
        c: C_contra,
        d: D_contra,
        /,
        **options: Unpack[EnqueueOptions],
    ) -> X: ...
    @overload
    def __call__(
        self: "Takes5[A_contra, B_contra, C_contra, D_contra, E_contra]",
        a: A_contra,
        b: B_contra,
        c: C_contra,
        d: D_contra,
        e: E_contra,
        /,
        **options: Unpack[EnqueueOptions],
    ) -> X: ...
    @overload
    def __call__(self: "Takes[*Ts]", /, *args: *Ts, **options: Unpack[EnqueueOptions]) -> X: ...
    @overload
    def __call__(self: "Beside0", /, **options: Unpack[EnqueueOptions]) -> X: ...
    @overload
    def __call__(self: "Beside1[A_contra]", a: A_contra, /, **named: Any) -> X: ...
    @overload
    def __call__(self: "Beside2[A_contra, B_contra]", a: A_contra, b: B_contra, /, **named: Any) -> X: ...
    @overload
    def __call__(
        self: "Beside3[A_contra, B_contra, C_contra]", a: A_contra, b: B_contra, c: C_contra, /, **named: Any
    ) -> X: ...
    @overload
    def __call__(
        self: "Beside4[A_contra, B_contra, C_contra, D_contra]",
        a: A_contra,
        b: B_contra,
        c: C_contra,
        d: D_contra,
        /,
        **named: Any,
    ) -> X: ...
    @overload
    def __call__(
        self: "Beside5[A_contra, B_contra, C_contra, D_contra, E_contra]",
        a: A_contra,
        b: B_contra,
        c: C_contra,
        d: D_contra,
        e: E_contra,
        /,
        **named: Any,
    ) -> X: ...
    @overload
    def __call__(self: "Beside1[A_contra]", /, **named: Any) -> X: ...
    @overload
    def __call__(self: "Beside2[A_contra, B_contra]", /, **named: Any) -> X: ...
    @overload
    def __call__(self: "Beside3[A_contra, B_contra, C_contra]", /, **named: Any) -> X: ...
    @overload
    def __call__(self: "Beside4[A_contra, B_contra, C_contra, D_contra]", /, **named: Any) -> X: ...
    @overload
    def __call__(self: "Beside5[A_contra, B_contra, C_contra, D_contra, E_contra]", /, **named: Any) -> X: ...
    def __call__(self, /, *args: object, **kwargs: object) -> X:
        """Enqueue with these arguments."""
        return self._go(args, kwargs)


class EnqueueMany(Generic[P, R, X]):
    """A call with tuples of a task's own parameters, or messages, and `EnqueueOptions` for all of them."""

    __slots__ = ("_go",)

    def __init__(self, go: Callable[[Iterable[object], Mapping[str, object]], X]) -> None:
        self._go = go

    if TYPE_CHECKING:

        def _takes(self, *args: P.args, **kwargs: P.kwargs) -> None: ...

    @overload
    def __call__(self: "Takes0", items: Iterable[tuple[()] | Message[R]], **options: Unpack[EnqueueOptions]) -> X: ...
    @overload
    def __call__(
        self: "Takes1[A_contra]", items: Iterable[tuple[A_contra] | Message[R]], **options: Unpack[EnqueueOptions]
    ) -> X: ...
    @overload
    def __call__(
        self: "Takes2[A_contra, B_contra]",
        items: Iterable[tuple[A_contra, B_contra] | Message[R]],
        **options: Unpack[EnqueueOptions],
    ) -> X: ...
    @overload
    def __call__(
        self: "Takes3[A_contra, B_contra, C_contra]",
        items: Iterable[tuple[A_contra, B_contra, C_contra] | Message[R]],
        **options: Unpack[EnqueueOptions],
    ) -> X: ...
    @overload
    def __call__(
        self: "Takes4[A_contra, B_contra, C_contra, D_contra]",
        items: Iterable[tuple[A_contra, B_contra, C_contra, D_contra] | Message[R]],
        **options: Unpack[EnqueueOptions],
    ) -> X: ...
    @overload
    def __call__(
        self: "Takes5[A_contra, B_contra, C_contra, D_contra, E_contra]",
        items: Iterable[tuple[A_contra, B_contra, C_contra, D_contra, E_contra] | Message[R]],
        **options: Unpack[EnqueueOptions],
    ) -> X: ...
    @overload
    def __call__(
        self: "Takes[*Ts]", items: Iterable[tuple[*Ts] | Message[R]], **options: Unpack[EnqueueOptions]
    ) -> X: ...
    @overload
    def __call__(self: "Beside0", items: Iterable[tuple[()] | Message[R]], **options: Unpack[EnqueueOptions]) -> X: ...
    @overload
    def __call__(
        self: "Beside1[A_contra]", items: Iterable[tuple[A_contra] | Message[R]], **options: Unpack[EnqueueOptions]
    ) -> X: ...
    @overload
    def __call__(
        self: "Beside2[A_contra, B_contra]",
        items: Iterable[tuple[A_contra, B_contra] | Message[R]],
        **options: Unpack[EnqueueOptions],
    ) -> X: ...
    @overload
    def __call__(
        self: "Beside3[A_contra, B_contra, C_contra]",
        items: Iterable[tuple[A_contra, B_contra, C_contra] | Message[R]],
        **options: Unpack[EnqueueOptions],
    ) -> X: ...
    @overload
    def __call__(
        self: "Beside4[A_contra, B_contra, C_contra, D_contra]",
        items: Iterable[tuple[A_contra, B_contra, C_contra, D_contra] | Message[R]],
        **options: Unpack[EnqueueOptions],
    ) -> X: ...
    @overload
    def __call__(
        self: "Beside5[A_contra, B_contra, C_contra, D_contra, E_contra]",
        items: Iterable[tuple[A_contra, B_contra, C_contra, D_contra, E_contra] | Message[R]],
        **options: Unpack[EnqueueOptions],
    ) -> X: ...
    def __call__(self, items: Iterable[object], **options: object) -> X:
        """Enqueue a job for each item."""
        return self._go(items, options)


if TYPE_CHECKING:

    class EnqueueByPosition(Generic[X, *Ts]):
        """The same for a task whose `Context` stands last: parameters in front of it have no names for a checker."""

        def __call__(self, *args: *Ts, **options: Unpack[EnqueueOptions]) -> X:
            """Enqueue with these arguments."""
            ...

    class EnqueueManyByPosition(Generic[R, X, *Ts]):
        """The same for many."""

        def __call__(self, items: Iterable[tuple[*Ts] | Message[R]], **options: Unpack[EnqueueOptions]) -> X:
            """Enqueue a job for each item."""
            ...

else:
    EnqueueByPosition = Enqueue
    EnqueueManyByPosition = EnqueueMany
