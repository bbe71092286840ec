"""The types with which type checkers check the arguments of `Task.node` and `Task.enqueue_many`.

A `ParamSpec` can only be passed on unchanged. It cannot say "these parameters as a tuple", or "each parameter or a node
that returns it". The overloads of the two methods therefore match the task against the protocols below, which extract
the types of its positional parameters. For example, the task `add(x: int, y: str)` matches `Starts2[int, str]`.

Only type checkers import this module.
"""

from collections.abc import Generator, Sequence
from typing import Any, Protocol, TypeVar

from echomq.features.workflows.builder import Workflow

A_contra = TypeVar("A_contra", contravariant=True)
B_contra = TypeVar("B_contra", contravariant=True)
C_contra = TypeVar("C_contra", contravariant=True)
D_contra = TypeVar("D_contra", contravariant=True)

type _Container = list[Any] | tuple[Any, ...] | set[Any] | frozenset[Any] | dict[Any, Any]

type Input[T] = T | Workflow[T | _Container] | list[Any] | Sequence[Workflow[Any]] | Generator[Any, Any, Any]
"""What `node` accepts for a parameter of type `T`: a value, a workflow that returns one, or the members of a group.

A result that is a container is left to the check at run time, because a worker converts it. For example, the list that
a group returns may fill a parameter of type `tuple[int, str]`. Any list is accepted too, because mypy
would otherwise reject a correct `[1, 2]` for a `list[float]`. So is any generator, whose items `node` collects.
"""

type More = tuple[Any, ...]
"""Further positional arguments, which are not checked."""


# `TakesN` is a task that can be called with N positional arguments and nothing else.


class Takes1(Protocol[A_contra]):
    def message(self, a: A_contra, /) -> object: ...


class Takes2(Protocol[A_contra, B_contra]):
    def message(self, a: A_contra, b: B_contra, /) -> object: ...


class Takes3(Protocol[A_contra, B_contra, C_contra]):
    def message(self, a: A_contra, b: B_contra, c: C_contra, /) -> object: ...


class Takes4(Protocol[A_contra, B_contra, C_contra, D_contra]):
    def message(self, a: A_contra, b: B_contra, c: C_contra, d: D_contra, /) -> object: ...


# `StartsN` is a task with at least N positional parameters.


class Starts1(Protocol[A_contra]):
    def message(self, a: A_contra, /, *args: Any, **kwargs: Any) -> object: ...


class Starts2(Protocol[A_contra, B_contra]):
    def message(self, a: A_contra, b: B_contra, /, *args: Any, **kwargs: Any) -> object: ...


class Starts3(Protocol[A_contra, B_contra, C_contra]):
    def message(self, a: A_contra, b: B_contra, c: C_contra, /, *args: Any, **kwargs: Any) -> object: ...


class Starts4(Protocol[A_contra, B_contra, C_contra, D_contra]):
    def message(self, a: A_contra, b: B_contra, c: C_contra, d: D_contra, /, *args: Any, **kwargs: Any) -> object: ...


class Starts5(Protocol):
    def message(self, a: Any, b: Any, c: Any, d: Any, e: Any, /, *args: Any, **kwargs: Any) -> object: ...


# `OptionalN` is a task whose Nth positional parameter has a default, so that its tuples may differ in length.


class Optional1(Protocol[A_contra]):
    def message(self, a: A_contra = ..., /) -> object: ...


class Optional2(Protocol[A_contra, B_contra]):
    def message(self, a: A_contra, b: B_contra = ..., /) -> object: ...


class Optional3(Protocol[A_contra, B_contra, C_contra]):
    def message(self, a: A_contra, b: B_contra, c: C_contra = ..., /) -> object: ...


class Optional4(Protocol[A_contra, B_contra, C_contra, D_contra]):
    def message(self, a: A_contra, b: B_contra, c: C_contra, d: D_contra = ..., /) -> object: ...
