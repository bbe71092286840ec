"""Classification of parameters as payload or injected."""

import functools
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from inspect import Parameter
from typing import Annotated, Any, TypedDict, Unpack

import pytest

from echomq.engine.tasks.signature import InjectedParameter, PayloadParameter, inspect_signature
from echomq.serialization.hints import UnresolvedHintError, UnsupportedHintError
from echomq.serialization.tags import TypeRegistry
from echomq.tasks import Context, Depends
from tests.unit.engine.tasks import forward_refs


class Movie(TypedDict, total=False):
    title: str
    year: int


def names(function: Callable[..., Any]) -> tuple[list[str], list[str]]:
    signature = inspect_signature(function, TypeRegistry())
    return [param.name for param in signature.parameters], [param.name for param in signature.injected]


def test_leading_context_is_injected() -> None:
    def simple(ctx: Context, a: int) -> None: ...
    def optional(ctx: Context | None, a: int) -> None: ...
    def annotated(ctx: Annotated[Context, "metadata"], a: int) -> None: ...

    for function in (simple, optional, annotated):
        assert names(function) == (["a"], ["ctx"]), function


def test_rejects_context_in_any_other_position() -> None:
    def last(a: int, context: Context) -> None: ...
    def keyword_only(*, context: Context) -> None: ...
    def repeated(ctx: Context, context: Context) -> None: ...

    for function in (last, keyword_only, repeated):
        with pytest.raises(UnsupportedHintError, match="first positional parameter") as exc_info:
            inspect_signature(function, TypeRegistry())
        assert exc_info.value.parameter == "context"


def test_context_subclass_is_injected() -> None:
    class CustomContext(Context): ...

    def function(ctx: CustomContext) -> None: ...

    assert inspect_signature(function, TypeRegistry()).injected == (
        InjectedParameter("ctx", Parameter.POSITIONAL_OR_KEYWORD, CustomContext),
    )


def test_depends_parameter_is_injected() -> None:
    signature = inspect_signature(forward_refs.injected, TypeRegistry())

    assert [param.name for param in signature.parameters] == ["user_id", "note"]
    assert [param.dependency for param in signature.injected] == [Context, Depends(forward_refs.connect)]


def test_other_classes_are_not_injected_without_depends() -> None:
    class Database: ...

    def function(a: int, db: Database) -> None: ...

    with pytest.raises(UnsupportedHintError):
        inspect_signature(function, TypeRegistry())


def test_resolves_postponed_annotations() -> None:
    signature = inspect_signature(forward_refs.forward, TypeRegistry())

    assert [param.hint for param in signature.parameters] == [forward_refs.Later, list[forward_refs.Later]]
    assert signature.returns is forward_refs.Later


def test_reports_undefined_name_unless_allowed() -> None:
    with pytest.raises(UnresolvedHintError, match="refers to Decimal") as exc_info:
        inspect_signature(forward_refs.uses_type_checking_import, TypeRegistry(), is_declaring=True)
    assert exc_info.value.parameter == "price"


def test_unannotated_parameter_accepts_anything() -> None:
    def function(a, b=1):  # type: ignore[no-untyped-def]
        return a, b

    signature = inspect_signature(function, TypeRegistry())
    assert [(param.hint, param.has_default) for param in signature.parameters] == [(Any, False), (Any, True)]
    assert signature.returns is Any


def test_variadic_parameters_become_list_and_dict() -> None:
    def function(a: int, *rest: str, **more: float) -> None: ...
    def unpacked(**more: Unpack[Movie]) -> None: ...

    assert [
        (param.name, param.hint, param.is_optional) for param in inspect_signature(function, TypeRegistry()).parameters
    ] == [
        ("a", int, False),
        ("rest", list[str], True),
        ("more", dict[str, float], True),
    ]
    assert inspect_signature(unpacked, TypeRegistry()).parameters == (
        PayloadParameter("more", Movie, Parameter.VAR_KEYWORD, False),
    )


def test_rejects_variadic_context() -> None:
    def function(*ctx: Context) -> None: ...

    with pytest.raises(UnsupportedHintError, match="is variadic"):
        inspect_signature(function, TypeRegistry())


def test_generator_return_type_is_its_yield_type() -> None:
    async def iterator() -> AsyncIterator[float]:
        yield 1.0

    async def generator() -> AsyncGenerator[int]:
        yield 1

    async def unannotated():  # type: ignore[no-untyped-def]
        yield 1

    assert [inspect_signature(function, TypeRegistry()).returns for function in (iterator, generator, unannotated)] == [
        float,
        int,
        Any,
    ]


def test_rejects_unserializable_return_type() -> None:
    def function() -> Callable[[], None]:
        return print

    with pytest.raises(UnsupportedHintError) as exc_info:
        inspect_signature(function, TypeRegistry())
    assert exc_info.value.parameter == "return"


def test_uses_signature_of_wrapped_function() -> None:
    def logged(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **kwargs)

        return wrapper

    assert names(logged(forward_refs.forward)) == (["order", "many"], ["ctx"])
