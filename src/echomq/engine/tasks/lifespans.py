"""The lifespans that an application declares, and the lookup of what they provide in one process.

A *lifespan* is a context manager that a worker enters before its first job and leaves when it stops. The object that it
yields, such as a connection pool or a model, is a *resource*. Tasks ask for a resource by its class, with
`ctx.get(Model)` or `Depends(Model)`.

A lifespan can be restricted to some `queues`. A worker that consumes none of those queues *skips* the lifespan, and so
never sees its value. That is why such a lifespan needs a return annotation, such as `Iterator[Model]`: the annotation
tells every worker which class the lifespan would provide.
"""

import typing
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Generator,
    Iterable,
    Iterator,
    Mapping,
)
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from dataclasses import dataclass
from functools import partial
from types import NoneType, UnionType
from typing import Any, Final

from echomq.errors import InvalidOptionError
from echomq.serialization.hints import UnresolvedHintError, UnsupportedHintError, is_undefined, resolve_hints

_LIFESPAN_RETURN_TYPES: Final[Mapping[str, object]] = {
    "Iterator": Iterator,
    "Generator": Generator,
    "AsyncIterator": AsyncIterator,
    "AsyncGenerator": AsyncGenerator,
    "AbstractContextManager": AbstractContextManager,
    "AbstractAsyncContextManager": AbstractAsyncContextManager,
    "ContextManager": AbstractContextManager,
    "AsyncContextManager": AbstractAsyncContextManager,
}
"""The types that a lifespan's return annotation can have.

They are listed by name so that the annotation resolves even if its module imports them under `if TYPE_CHECKING:`.
"""

Lifespan = Callable[[], AbstractAsyncContextManager[object] | AbstractContextManager[object]]
"""A factory for a context manager that wraps a worker's lifetime. See `EchoMQ.lifespan`."""


@dataclass(frozen=True, slots=True)
class DeclaredLifespan:
    """A lifespan with the options of `EchoMQ.lifespan`. Internal.

    Attributes:
        function: The application's function. It provides the lifespan's name and return annotation.
        open: Returns the context manager.
        queues: Only workers that consume one of these queues enter the lifespan. Empty if every worker does.
        concurrency: The most jobs of those queues that one process runs at a time.
    """

    function: Callable[[], object]
    open: Lifespan
    queues: tuple[str, ...] = ()
    concurrency: int | None = None

    def __call__(self) -> AbstractAsyncContextManager[object] | AbstractContextManager[object]:
        """Return the context manager."""
        return self.open()

    @property
    def name(self) -> str:
        """The name of the function."""
        return getattr(self._unwrapped(), "__name__", type(self.function).__name__)

    def annotated_class(self, *, allow_undefined: bool = False) -> type | None:
        """Return `Model` for a return annotation such as `Iterator[Model]`, or None if the annotation names no class.

        Args:
            allow_undefined: Accept a name that the module, which is still being imported, has not defined yet.

        Raises:
            InvalidOptionError: The lifespan has `queues`, and its annotation names neither a class nor None.
        """
        hint: object = None
        with suppress(UnresolvedHintError, UnsupportedHintError):
            hint = resolve_hints(self._unwrapped(), ["return"], _LIFESPAN_RETURN_TYPES).get("return")
        cls = _yielded_class(hint)
        if cls is not None and (allow_undefined or not is_undefined(cls)):
            return None if cls is NoneType else cls
        if self.queues:
            expected = (
                "a function with a return annotation such as `Iterator[Model]` or `Iterator[None]`, because it has"
                " `queues`. Its module must define or import that class, and not only under `if TYPE_CHECKING:`"
            )
            raise InvalidOptionError("lifespan", self.name, expected)
        return None

    def _unwrapped(self) -> Callable[..., object]:
        return self.function.func if isinstance(self.function, partial) else self.function


def _yielded_class(hint: object) -> type | None:
    """Return the class in `Iterator[Model]`, `Iterator[Model[int]]`, `Iterator[Model | None]` and the like."""
    if typing.get_origin(hint) not in _LIFESPAN_RETURN_TYPES.values() or not typing.get_args(hint):
        return None
    yielded = typing.get_args(hint)[0] or NoneType
    if typing.get_origin(yielded) is typing.Annotated:
        yielded = typing.get_args(yielded)[0]
    if typing.get_origin(yielded) in (typing.Union, UnionType):
        yielded, *others = (member for member in typing.get_args(yielded) if member is not NoneType)
        if others:
            return None
    cls = typing.get_origin(yielded) or yielded
    return cls if isinstance(cls, type) and cls not in (Any, object) else None


@dataclass(frozen=True, slots=True)
class LifespanResource:
    """What one lifespan provides. Internal.

    Attributes:
        value: The yielded object. None if the worker has skipped the lifespan.
        annotated: The class in the lifespan's return annotation, if there is one.
        lifespan: None for the resources of a `FakeJob`.
    """

    value: object
    annotated: type | None = None
    lifespan: DeclaredLifespan | None = None

    @property
    def classes(self) -> list[type]:
        """The annotated class and then the value's class. Tasks can ask for either, or for a base class."""
        classes = [self.annotated, None if self.value is None else type(self.value)]
        return [cls for cls in classes if cls is not None]

    @property
    def queues(self) -> tuple[str, ...]:
        """The queues of the lifespan. Empty if every worker enters it."""
        return () if self.lifespan is None else self.lifespan.queues


class LifespanResources:
    """What the lifespans provide in one process. Internal.

    Args:
        lifespans: The lifespans, none of which has been entered yet.
        values: Resources that have no lifespan, for tests.

    Attributes:
        skipped: The lifespans that have not been entered, in the order of their registration.
        shared_setup_s: How long it took to enter the lifespans without `queues`, which task processes enter too.
    """

    def __init__(self, lifespans: Iterable[Lifespan] = (), *, values: Iterable[object] = ()) -> None:
        self.skipped = [
            each if isinstance(each, DeclaredLifespan) else DeclaredLifespan(each, each) for each in lifespans
        ]
        self.shared_setup_s = 0.0
        self._resources = [LifespanResource(value) for value in values]
        self._values: dict[tuple[type, str], object] = {}  # A cache for `get`.
        for lifespan in self.skipped:
            # Only a lifespan with `queues` can stay skipped. Until it is entered, its annotation stands for its value.
            resource = LifespanResource(None, lifespan.annotated_class() if lifespan.queues else None, lifespan)
            self._resources.append(resource)
            self._check_unique(resource)

    @property
    def values(self) -> list[object]:
        """What each lifespan has yielded, or None for a lifespan that has not been entered."""
        return [each.value for each in self._resources]

    def add(self, lifespan: DeclaredLifespan, value: object) -> None:
        """Record that a lifespan has been entered, and what it has yielded."""
        self.skipped.remove(lifespan)
        resource = LifespanResource(value, None if value is None else lifespan.annotated_class(), lifespan)
        self._resources = [resource if each.lifespan is lifespan else each for each in self._resources]
        self._values.clear()
        self._check_unique(resource)

    def find(self, cls: type) -> LifespanResource | None:
        """Return the resource of this class, or else the first of a subclass. Its lifespan may have been skipped."""
        exact = [each for each in self._resources if cls in each.classes]
        if exact:
            # Several lifespans can match, for example if they are annotated with the same base class. Prefer one whose
            # value has exactly this class, and then one that is annotated with it.
            return max(exact, key=lambda each: (type(each.value) is cls, each.annotated is cls))
        return next((each for each in self._resources if any(_is_subclass(own, cls) for own in each.classes)), None)

    def get(self, cls: type, queue: str) -> object:
        """Return the value for a job of `queue`, or raise `InvalidOptionError`."""
        if (cls, queue) not in self._values:
            resource = self.find(cls)
            if resource is None or resource.value is None:
                raise self._missing_error(cls, resource)
            if resource.lifespan is not None and resource.queues and queue not in resource.queues:
                # This worker has the value, but the job's queue is not one of the lifespan's. Reject the job's request,
                # because it would bypass the lifespan's `concurrency`, and would fail on a worker that skips the
                # lifespan.
                expected = f"a type that is available in queue {queue}"
                hint = f"Lifespan {resource.lifespan.name} only serves its queues ({', '.join(resource.queues)})."
                raise InvalidOptionError("resource_type", cls.__name__, expected, hint=hint)
            self._values[cls, queue] = resource.value
        return self._values[cls, queue]

    def _check_unique(self, resource: LifespanResource) -> None:
        """Raise `InvalidOptionError` if tasks could not tell this resource from another one by its class."""
        for other in self._resources:
            if other is resource or not resource.classes or other.classes[:1] != resource.classes[:1]:
                continue
            # The two have the same first class. That is allowed only if neither has `queues` and their values have
            # different classes: every worker then has both values, and tasks can ask for each by its own class.
            if resource.queues or other.queues or type(resource.value) is type(other.value):
                expected = "of a type that no other lifespan yields"
                names = " and ".join(each.lifespan.name for each in (other, resource) if each.lifespan)
                hint = f"Tasks could not tell {names or 'them'} apart. Wrap one of the values in a class of your own."
                raise InvalidOptionError("lifespan resource", resource.classes[0].__name__, expected, hint=hint)

    def _missing_error(self, cls: type, resource: LifespanResource | None) -> InvalidOptionError:
        available = ", ".join(each.classes[0].__name__ for each in self._resources if each.value is not None)
        expected = f"a type yielded by a lifespan in this process (available: {available or 'none'})"
        # If no resource matches, mention every skipped lifespan. Its annotation may name only a base class of its
        # value, so any skipped lifespan could be the one that provides `cls`.
        skipped = [each for each in self.skipped if resource is None or each is resource.lifespan]
        hint = " ".join(
            f"This process has skipped lifespan {each.name}, which only serves its queues ({', '.join(each.queues)})."
            for each in skipped
        )
        return InvalidOptionError("resource_type", cls.__name__, expected, hint=hint)


def _is_subclass(cls: type, base: type) -> bool:
    try:
        return issubclass(cls, base)
    except TypeError:  # `base` is a `TypedDict`, or a protocol that cannot be checked at run time.
        return base in cls.__mro__
