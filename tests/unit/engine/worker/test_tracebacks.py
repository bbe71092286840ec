"""Tests for formatting an exception as a job's stored error."""

import traceback

import pytest

from echomq import Fail, Retry
from echomq.engine.worker.tracebacks import format_error, format_exception


class RaisingStrError(Exception):
    def __str__(self) -> str:
        raise ValueError("broken __str__")


class NonStringStrError(Exception):
    def __str__(self) -> str:
        return 5  # type: ignore[return-value]  # noqa: PLE0307 - on purpose


def with_traceback(error: BaseException) -> BaseException:
    try:
        raise error  # noqa: TRY301 - raising attaches the traceback
    except BaseException as caught:
        return caught


def recurse(depth: int) -> None:
    if depth == 0:
        raise ValueError("at the bottom")
    recurse(depth - 1)


def test_includes_type_message_and_traceback() -> None:
    text = format_error(with_traceback(ValueError("boom")))
    assert text.startswith("ValueError: boom\n")
    assert __file__ in text


def test_custom_exception_is_qualified_by_module() -> None:
    assert format_error(NonStringStrError()).startswith(f"{__name__}.NonStringStrError")


def test_exception_from_main_script_is_not_qualified() -> None:
    kinds = [type("CardDeclined", (Exception,), {"__module__": name}) for name in ("__main__", "__mp_main__")]
    assert [format_error(kind("no money")) for kind in kinds] == ["CardDeclined: no money"] * 2


@pytest.mark.parametrize("link", ["__cause__", "__context__"])
def test_retry_without_reason_names_the_handled_exception(link: str) -> None:
    plain, with_reason = Retry(5), Retry(5, reason="busy")
    for retry in (plain, with_reason):
        setattr(retry, link, OSError("refused"))
    assert format_error(plain).splitlines()[0].endswith("OSError: refused")
    assert format_error(with_reason).splitlines()[0] == "busy"


def test_empty_message_gives_type_only() -> None:
    assert format_error(KeyError()) == "KeyError"


def test_survives_broken_str() -> None:
    assert "str() raised ValueError" in format_error(RaisingStrError())
    assert "str() raised TypeError" in format_error(NonStringStrError())


def test_truncates_long_message() -> None:
    text = format_error(ValueError("x" * 10_000_000))
    assert len(text) < 3_000
    assert "(10000000 characters)" in text


def test_lone_surrogates_are_replaced() -> None:
    assert format_error(ValueError("\udcff\udcfe")) == "ValueError: ??"


def test_limits_group_members() -> None:
    text = format_error(ExceptionGroup("several", [ValueError(str(n)) for n in range(100)]))
    assert "ValueError: 0" in text
    assert "ValueError: 9" in text
    assert "ValueError: 10" not in text


def test_first_line_previews_group_members() -> None:
    group = ExceptionGroup("several", [ValueError("one\nline"), KeyError("x"), OSError("no"), OSError("more")])
    first = format_error(group).splitlines()[0]
    assert first == "ExceptionGroup: several (4 sub-exceptions) [ValueError: one; KeyError: 'x'; OSError: no; …]"


def test_first_group_members_and_cause_have_tracebacks() -> None:
    group = BaseExceptionGroup("several", [with_traceback(ValueError(str(n))) for n in range(5)])
    group.__cause__ = with_traceback(KeyError("inner"))
    lines = format_error(group).splitlines()
    frame_indexes = [index for index, line in enumerate(lines) if "  File " in line]
    assert [lines[index - 1] for index in frame_indexes] == [
        *(f"  Sub-exception: ValueError: {n}" for n in range(3)),
        "Caused by: KeyError: 'inner'",
    ]
    assert all(lines[index].endswith("in with_traceback") for index in frame_indexes)


def test_first_line_names_the_members_of_nested_groups() -> None:
    group = ExceptionGroup("outer", [ExceptionGroup("inner", [ValueError("boom")])])
    assert "ValueError: boom" in format_error(group).splitlines()[0]


def test_includes_notes_up_to_a_limit() -> None:
    error = ValueError("boom")
    error.add_note("while reading order 7")
    assert format_error(error) == "ValueError: boom\nwhile reading order 7"
    error.__notes__ = [5, *["x" * 10_000] * 100]  # type: ignore[list-item]
    assert len(format_error(error)) < 6_000
    error.__notes__ = 7  # type: ignore[assignment]
    assert format_error(error) == "ValueError: boom"


def test_includes_cause() -> None:
    error = ValueError("outer")
    error.__cause__ = KeyError("inner")
    assert "Caused by: KeyError: 'inner'" in format_error(error)


def test_truncates_deep_traceback() -> None:
    with pytest.raises(ValueError) as caught:
        recurse(900)
    text = format_error(caught.value)
    assert len(text) < 9_000
    assert "at the bottom" in text


def test_control_flow_is_formatted_as_its_reason() -> None:
    assert format_error(Fail("no such user")) == "no such user"


def test_logged_exception_is_formatted_as_python_does() -> None:
    for message in ("first", "second"):  # The second one fails in the same places.
        member = with_traceback(KeyError(message))
        group = with_traceback(BaseExceptionGroup(message, [member, ValueError("never raised")]))
        error = with_traceback(RuntimeError(message))
        error.__cause__, group.__context__, member.__cause__ = group, with_traceback(OSError(message)), error
        assert format_exception(error, error.__traceback__) == "".join(traceback.format_exception(error))


def test_equal_code_in_two_files_has_two_tracebacks() -> None:
    for filename in ("one.py", "two.py"):
        with pytest.raises(ZeroDivisionError) as caught:
            exec(compile("1 / 0", filename, "exec"))
        assert filename in format_error(caught.value)
