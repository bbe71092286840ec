"""Script assembly: the generated prologue, hashing, and mapping errors back to source lines."""

import hashlib
from functools import cache
from pathlib import Path

import pytest

from echomq.protocol import scripts
from echomq.protocol.ack.calls import COMPLETE
from echomq.protocol.attempt.calls import EXTEND_MANY
from echomq.protocol.call import Transition
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.enqueue.calls import ENQUEUE
from echomq.protocol.queries.calls import COUNTS
from echomq.protocol.scripts import load_script, locate_error
from tests.support.files import find_files

LUA_FILES = {path.name: path for path in find_files(Path(scripts.__file__).parent, "**/*.lua")}
every_transition = pytest.mark.parametrize("transition", TRANSITIONS, ids=lambda transition: transition.name)


@every_transition
def test_script_is_hashed_and_cached(transition: Transition) -> None:
    script = load_script(transition)
    assert script.sha1.decode() == hashlib.sha1(script.text, usedforsecurity=False).hexdigest()
    assert len(script.origins) == len(script.text.decode().split("\n"))
    assert load_script(transition) is script


@cache
def read_lines(file: str) -> list[str]:
    return LUA_FILES[Path(file).name].read_text(encoding="utf-8").splitlines()


@every_transition
@pytest.mark.slow
def test_every_script_line_maps_to_its_source_line(transition: Transition) -> None:
    lines = load_script(transition).text.decode().split("\n")
    for number, line in enumerate(lines, start=1):
        origin = locate_error(transition, f"ERR odd script: abc, on @user_script:{number}.")
        assert origin is not None
        file, _, source_line = origin.rpartition(":")
        if "(prologue)" not in file:
            assert read_lines(file)[int(source_line) - 1] == line


def test_locate_error_returns_none_without_a_valid_line() -> None:
    assert locate_error(ENQUEUE, "ERR odd") is None
    assert locate_error(ENQUEUE, "ERR odd on @user_script:99999.") is None


def test_locate_error_supports_function_errors() -> None:
    assert locate_error(ENQUEUE, "ERR on @user_function:1.") == "enqueue (prologue):1"


def test_prologue_binds_keys_and_arguments() -> None:
    assert load_script(COMPLETE).text.decode().splitlines()[1:3] == [
        "local active_key, job_key = KEYS[1], KEYS[2]",
        (
            "local id, token, base, result_ttl_ms, result, superseded"
            " = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5], ARGV[6]"
        ),
    ]
    assert load_script(COUNTS).text.decode().splitlines()[1:4] == [
        "local base_key = KEYS[1]",
        "local more_keys_at = 2",
        "local more_args_at, more_args_width = 1, 1",
    ]


def test_prologue_checks_arity_first() -> None:
    usage = "complete takes the keys active job and the arguments id token base [result_ttl_ms] [result] [superseded]"
    assert COMPLETE.usage == usage
    assert load_script(COMPLETE).text.decode().splitlines()[0] == (
        f"if #KEYS ~= 2 or #ARGV < 3 or #ARGV > 6 then return redis.error_reply('ERR {usage}') end"
    )
    assert (
        load_script(EXTEND_MANY)
        .text.decode()
        .splitlines()[0]
        .startswith("if #KEYS ~= 1 or #ARGV < 2 or #ARGV % 2 ~= 0 then")
    )
    assert load_script(COUNTS).text.decode().splitlines()[0].startswith("if #KEYS < 1 then")
    assert COUNTS.usage == "counts takes the keys base {set} and the arguments {metric}"


@every_transition
def test_accepts_omitted_optionals_and_complete_groups(transition: Transition) -> None:
    keys, args = len(transition.keys), len(transition.args)
    for count in range(max(keys, args) + 9):
        fits = keys - transition.optional_keys <= count <= keys or (count > keys and transition.more_keys is not None)
        assert transition.accepts(count, args) == fits
        extra = count - args
        complete_groups = bool(transition.more_args) and extra > 0 and extra % len(transition.more_args) == 0
        assert transition.accepts(keys, count) == (-transition.optional_args <= extra <= 0 or complete_groups)


def test_missing_script_error_names_the_file() -> None:
    missing = Transition(name="no_such_thing", keys=(), args=(), idempotent=True)
    with pytest.raises(LookupError, match=r"no_such_thing\.lua is missing"):
        load_script(missing)
