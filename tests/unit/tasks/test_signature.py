import functools
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from inspect import Parameter as Declared
from typing import Annotated, Any, TypedDict, Unpack

import pytest

from echomq.tasks import Context, Depends
from echomq.tasks.serialization.hints import UnresolvedHintError, UnsupportedHintError
from echomq.tasks.signature import InjectedParameter, PayloadParameter, inspect_signature
from tests.unit.tasks import forward_refs as late


class Movie(TypedDict, total=False):
    title: str
    year: int


def names(function: Callable[..., Any]) -> tuple[list[str], list[str]]:
    signature = inspect_signature(function)
    return [each.name for each in signature.parameters], [each.name for each in signature.injected]


def test_a_context_is_left_out_wherever_it_stands() -> None:
    def first(ctx: Context, a: int) -> None: ...
    def middle(ctx: Context, a: int, b: int) -> None: ...
    def last(ctx: Context, a: int, b: int) -> None: ...
    def by_name(a: int, *, ctx: Context, b: int) -> None: ...
    def optional(a: int, b: int = 0, ctx: Context | None = None) -> None: ...
    def annotated(a: int, b: int, ctx: Annotated[Context, "mine"]) -> None: ...
    def two(ctx: Context, a: int, other: Context) -> None: ...

    assert names(first) == (["a"], ["ctx"])
    assert names(two) == (["a"], ["ctx", "other"])
    for function in (middle, last, by_name, optional, annotated):
        assert names(function) == (["a", "b"], ["ctx"]), function


def test_a_class_of_its_own_below_context_is_wanted_as_such() -> None:
    class Mine(Context): ...

    def function(ctx: Mine) -> None: ...

    assert inspect_signature(function).injected == (InjectedParameter("ctx", Declared.POSITIONAL_OR_KEYWORD, Mine),)


def test_a_dependency_is_left_out_and_keeps_its_provider() -> None:
    signature = inspect_signature(late.injected)

    assert [each.name for each in signature.parameters] == ["user_id", "note"]
    assert [each.dependency for each in signature.injected] == [Context, Depends(late.connect)]


def test_other_classes_are_injected_where_a_program_says_so() -> None:
    class Database: ...

    def function(a: int, db: Database) -> None: ...

    assert [each.dependency for each in inspect_signature(function, injected=(Database,)).injected] == [Database]
    with pytest.raises(UnsupportedHintError):
        inspect_signature(function)


def test_hints_that_are_all_texts_are_read() -> None:
    signature = inspect_signature(late.forward)

    assert [each.hint for each in signature.parameters] == [late.Later, list[late.Later]]
    assert signature.returns is late.Later


def test_an_import_for_type_checkers_only_is_named() -> None:
    with pytest.raises(UnresolvedHintError, match=r"names Decimal, .* not under `if TYPE_CHECKING`") as refused:
        inspect_signature(late.only_for_checkers)
    assert refused.value.parameter == "price"


def test_a_parameter_without_a_hint_takes_anything() -> None:
    def function(a, b=1):  # type: ignore[no-untyped-def]
        return a, b

    signature = inspect_signature(function)
    assert [(each.hint, each.has_default) for each in signature.parameters] == [(Any, False), (Any, True)]
    assert signature.returns is Any


def test_rest_and_more_are_a_list_and_a_dict() -> None:
    def function(a: int, *rest: str, **more: float) -> None: ...
    def unpacked(**more: Unpack[Movie]) -> None: ...

    assert [(each.name, each.hint, each.is_optional) for each in inspect_signature(function).parameters] == [
        ("a", int, False),
        ("rest", list[str], True),
        ("more", dict[str, float], True),
    ]
    assert inspect_signature(unpacked).parameters == (PayloadParameter("more", Movie, Declared.VAR_KEYWORD, False),)


def test_a_context_cannot_stand_for_many() -> None:
    def function(*ctx: Context) -> None: ...

    with pytest.raises(UnsupportedHintError, match="stands for many"):
        inspect_signature(function)


def test_the_result_of_a_generator_is_what_it_yields() -> None:
    async def iterator() -> AsyncIterator[float]:
        yield 1.0

    async def generator() -> AsyncGenerator[int, None]:
        yield 1

    async def unhinted():  # type: ignore[no-untyped-def]
        yield 1

    assert [inspect_signature(each).returns for each in (iterator, generator, unhinted)] == [float, int, Any]


def test_the_result_must_be_able_to_travel() -> None:
    def function() -> Callable[[], None]:
        return print

    with pytest.raises(UnsupportedHintError) as refused:
        inspect_signature(function)
    assert refused.value.parameter == "return"


def test_a_decorated_function_takes_what_is_inside() -> None:
    def logged(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **kwargs)

        return wrapper

    assert names(logged(late.forward)) == (["order", "many"], ["ctx"])
