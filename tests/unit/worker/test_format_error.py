import pytest

from echomq.tasks import Fail
from echomq.worker.outcome import format_error, refused_result


class Mute(Exception):
    def __str__(self) -> str:
        raise ValueError("no words")


class Wordless(Exception):
    def __str__(self) -> str:
        return 5  # type: ignore[return-value]  # noqa: PLE0307 - on purpose


def raised(error: BaseException) -> BaseException:
    try:
        raise error  # noqa: TRY301 - only a raised one has a traceback
    except BaseException as same:
        return same


def deep(depth: int) -> None:
    if depth == 0:
        raise ValueError("at the bottom")
    deep(depth - 1)


def test_a_failure_tells_type_message_and_where() -> None:
    text = format_error(raised(ValueError("boom")))
    assert text.startswith("ValueError: boom\n")
    assert "test_failure.py" in text


def test_a_class_of_the_users_tells_its_module() -> None:
    assert format_error(Wordless()).split(".")[-1].startswith("Wordless")


def test_a_class_of_the_program_itself_needs_no_module() -> None:
    kinds = [type("CardDeclined", (Exception,), {"__module__": name}) for name in ("__main__", "__mp_main__")]
    assert [format_error(kind("no money")) for kind in kinds] == ["CardDeclined: no money"] * 2


def test_an_exception_without_text_is_its_type() -> None:
    assert format_error(KeyError()) == "KeyError"


def test_an_exception_whose_text_cannot_be_made_is_described_all_the_same() -> None:
    assert "its text could not be made: ValueError" in format_error(Mute())
    assert "its text could not be made: TypeError" in format_error(Wordless())


def test_a_long_message_is_cut_and_says_so() -> None:
    text = format_error(ValueError("x" * 10_000_000))
    assert len(text) < 3_000
    assert "(10000000 characters)" in text


def test_lone_surrogates_are_replaced() -> None:
    assert format_error(ValueError("\udcff\udcfe")) == "ValueError: ??"


def test_a_group_tells_its_members_up_to_a_bound() -> None:
    text = format_error(ExceptionGroup("several", [ValueError(str(n)) for n in range(100)]))
    assert "ValueError: 0" in text
    assert "ValueError: 9" in text
    assert "ValueError: 10" not in text


def test_the_first_line_of_a_group_names_its_first_members() -> None:
    group = ExceptionGroup("several", [ValueError("one\nline"), KeyError("x"), OSError("no"), OSError("more")])
    first = format_error(group).splitlines()[0]
    assert first == "ExceptionGroup: several (4 sub-exceptions) [ValueError: one; KeyError: 'x'; OSError: no; …]"


def test_the_first_members_of_a_group_and_the_cause_tell_where() -> None:
    group = BaseExceptionGroup("several", [raised(ValueError(str(n))) for n in range(5)])
    group.__cause__ = raised(KeyError("inner"))
    lines = format_error(group).splitlines()
    at = [number for number, line in enumerate(lines) if "  File " in line]
    assert [lines[number - 1] for number in at] == [
        "  with ValueError: 0", "  with ValueError: 1", "  with ValueError: 2", "after KeyError: 'inner'"
    ]  # fmt: skip
    assert all(lines[number].endswith("in raised") for number in at)


def test_notes_are_told_within_bounds() -> None:
    error = ValueError("boom")
    error.add_note("while reading order 7")
    assert format_error(error) == "ValueError: boom\nwhile reading order 7"
    error.__notes__ = [5, *["x" * 10_000] * 100]  # type: ignore[list-item]  # the misdeed under test
    assert len(format_error(error)) < 6_000
    error.__notes__ = 7  # type: ignore[assignment]  # the misdeed under test
    assert format_error(error) == "ValueError: boom"


def test_the_cause_is_told() -> None:
    error = ValueError("outer")
    error.__cause__ = KeyError("inner")
    assert "after KeyError: 'inner'" in format_error(error)


def test_a_deep_traceback_keeps_its_end_within_a_bound() -> None:
    with pytest.raises(ValueError) as caught:
        deep(900)
    text = format_error(caught.value)
    assert len(text) < 9_000
    assert "at the bottom" in text


def test_a_result_that_is_not_bytes_is_named() -> None:
    assert "returned a dict" in refused_result({})
    assert "bytearray" in refused_result(bytearray())


async def test_a_coroutine_as_result_tells_how_to_mend_it() -> None:
    async def handler() -> None: ...

    made = handler()
    assert "async def" in refused_result(made)
    made.close()


def test_a_decision_tells_its_reason_alone() -> None:
    assert format_error(Fail("no such user")) == "no such user"
