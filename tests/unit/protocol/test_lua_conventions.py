"""Static checks of the Lua scripts: headers, fragment includes, bounded reads and matching handles."""

import importlib
import re
from pathlib import Path

import pytest

from echomq.protocol import scripts
from echomq.protocol.call import Transition
from echomq.protocol.catalog import TRANSITIONS
from tests.support.files import find_files

LUA = Path(scripts.__file__).parent
FAMILIES = {path.stem: path.parent.name for path in find_files(LUA, "*/*.lua")}
BODIES = {path.stem: path.read_text(encoding="utf-8") for path in find_files(LUA, "*/*.lua")}
FRAGMENT_PATHS = {path.stem: path for path in find_files(LUA, "*/lib/*.lua", "lib/*/*.lua")}
FRAGMENTS = {name: path.read_text(encoding="utf-8") for name, path in FRAGMENT_PATHS.items()}
USE = re.compile(r"^ *--@use (\w+)$", re.MULTILINE)
TOP_LEVEL_USE = re.compile(r"^--@use (\w+)$", re.MULTILINE)

# Every other transition has exactly one handle, with the same name.
HANDLES = {
    "cancel": ("cancel", "cancel_in_state"),
    "remove": ("remove", "remove_in_state"),
    "lanes": ("lanes", "get_lane"),
    "list_schedules": ("list_schedules", "get_schedule"),
    "retry": ("retry", "bury"),
    "schedule": ("enqueue_at", "enqueue_in"),
}

UNBOUNDED = {
    "all keys": r"'KEYS'|'RANDOMKEY'",
    "keyspace scan": r"'SCAN'",
    "key scan": r"'[HSZ]SCAN'",
    "full collection": r"'HGETALL'|'HKEYS'|'HVALS'|'SMEMBERS'|'SORT'|'[SZ](?:INTER|UNION|DIFF)",
    "full range": r"RANGE'[^)]*\b0,\s*-1\b",
    "range without LIMIT": r"'Z(?:REV)?RANGEBY|'BY(?:SCORE|LEX)'(?!, 'LIMIT')",
    "open-ended loop": r"(?<!')\brepeat\b|\bwhile true\b",  # 'repeat' in quotes is a key name
}
ALLOWED_UNBOUNDED = {
    "get_children": {"full collection"},  # Rejects hashes with more than 10,000 fields.
    "scan_jobs": {"full collection"},  # likewise
    "begin_move": {"full collection"},  # one row, whose journal plan_record limits
    "load_journal": {"full collection"},  # one row, whose journal plan_record limits
    "rewind_times": {"full collection"},  # the rules of gates, and rows
    "get_job": {"full collection"},  # one row, whose journal plan_record limits
    "get_task_rules": {"full collection"},  # 200 rules of operators, and those in the code of live workers
    "sweep_gates": {"full collection"},  # the same
    "hash_bytes": {"full collection"},  # one row or period
    "result_records": {"full collection"},  # one field per task that has recently stored results
    "lanes": {"key scan"},  # one batch per call
    "read_stored": {"key scan"},  # one batch per call
    "find_unindexed_lanes": {"key scan"},  # one batch per call
    "recount_lanes": {"key scan"},  # a limited number of batches
    "find_rows": {"keyspace scan"},  # one batch per call
    "find_unlisted": {"keyspace scan"},  # one batch per call
    "obliterate": {"keyspace scan"},  # one batch per call
    "read_series": {"full collection"},  # a period has at most 202 fields
    "record_usage": {"full collection"},  # a period has at most 101 fields
    "repair": {"keyspace scan", "full range"},  # a manual operation that reads the ring once per batch
}

# Each needs a gain that bench/instructions.py has measured.
LIFECYCLE_SHORTCUTS = {
    "complete_jobs",  # With one `complete` per job, a job costs 14% more in the flat set and 19% more in a lane.
}
# These match `changes_life_cycle`, but the key is not a job's row.
OTHER_WRITERS = {
    "campaign",  # the state of an election
    "obliterate",  # the keys that are left after delete_and_notify
    "chart_records",  # periods of the series
    "delete_expired",  # the keys that delete_at has listed
    "trim_history",  # batches of the history
}

every_transition = pytest.mark.parametrize("transition", TRANSITIONS, ids=lambda transition: transition.name)


def strip_comments(source: str) -> str:
    """Return the code, with each call that the formatter has wrapped on one line."""
    code = re.sub(r",\s*\n\s*", ", ", re.sub(r"--.*", "", source))
    return re.sub(r"(?<=\()\s+|\s+(?=\))", "", code)


def changes_life_cycle(code: str) -> bool:
    """Return whether the code writes a field `state`, or deletes a key that may be a row."""
    writes_state = r"'H(?:SET|SETNX|MSET|DEL)',.*'state'"
    row = r"\b(?:job_key|row_key|(?:job|parent)\.key|(?<!\.)key)|(?:'job:'|row_prefix) \.\. [\w.\[\]]+"
    deletes_row = rf"'(?:DEL|UNLINK)',.*(?:(?:{row})[,)]|unpack\()|\bdelete_job\("
    return re.search(f"{writes_state}|{deletes_row}", code) is not None


def included_fragments(source: str, use: re.Pattern[str] = USE) -> set[str]:
    """Return the fragments that the source includes, directly or indirectly."""
    direct = set(use.findall(source))
    return direct.union(*(included_fragments(FRAGMENTS[name], use) for name in direct))


def defined_names(source: str) -> set[str]:
    """Return the top-level functions and variables."""
    declarations = re.findall(r"^local (?:function )?([\w, ]+)", source, re.MULTILINE)
    return set(re.findall(r"\w+", " ".join(declarations))) - {"_"}


EXPORTS = {name: defined_names(source) for name, source in FRAGMENTS.items()}


def header_section(source: str, title: str) -> list[str]:
    """Return the first word of each entry in a section of the header comment."""
    section = re.search(rf"^-- {title}:\n((?:--   .*\n)+)", source, re.MULTILINE)
    return [line.split()[1] for line in section[1].splitlines()] if section else []


def expected_labels(names: tuple[str, ...], optional: int, repeated: tuple[str | None, ...]) -> list[str]:
    required = len(names) - optional
    labels = [name if index < required else f"[{name}]" for index, name in enumerate(names)]
    return labels + [f"{{{name}}}" for name in repeated if name]


def test_catalog_matches_lua_files() -> None:
    assert sorted(transition.name for transition in TRANSITIONS) == sorted(BODIES)


def test_lua_file_names_are_unique() -> None:
    assert len(BODIES | FRAGMENTS) == len(list(LUA.rglob("*.lua")))


@every_transition
def test_family_module_exports_documented_handles(transition: Transition) -> None:
    module = importlib.import_module(f"echomq.protocol.{FAMILIES[transition.name]}.calls")
    assert getattr(module, transition.name.upper()) is transition
    retry_note = "Safe to retry|Read-only" if transition.idempotent else "Not safe to retry"
    for name in HANDLES.get(transition.name, (transition.name,)):
        assert re.search(retry_note, " ".join(getattr(module, name).__doc__.split()))


@every_transition
def test_header_matches_declared_signature(transition: Transition) -> None:
    source = BODIES[transition.name]
    keys = expected_labels(transition.keys, transition.optional_keys, (transition.more_keys,))
    args = expected_labels(transition.args, transition.optional_args, transition.more_args)
    assert source.startswith(f"-- {transition.name}: ")
    assert header_section(source, "Keys") == keys
    assert header_section(source, "Args") == args
    assert header_section(source, "Reply")


@every_transition
def test_body_uses_every_key_and_argument(transition: Transition) -> None:
    body = strip_comments(BODIES[transition.name])
    script = strip_comments(scripts.load_script(transition).text.decode())
    for name in set(transition.args) - {"unused"}:  # That one keeps the position of the next argument.
        assert re.search(rf"\b{name}\b", body), f"unused argument {name}"
    for key in transition.keys:
        # Fragments derive keys from the base instead of using the declared ones.
        suffix = "g:" if key == "lane" else key
        assert re.search(rf"\b{key}_key\b", body) or f"'{suffix}'" in script, f"unused key {key}"
    assert bool(transition.more_keys) == ("more_keys_at" in body)
    assert bool(transition.more_args) == ("more_args_at" in body)


def test_arguments_do_not_shadow_lua_builtins() -> None:
    builtins = {"error", "type", "next", "pairs", "select", "string", "table", "math", "redis", "cjson", "unpack"}
    assert [transition.name for transition in TRANSITIONS if not builtins.isdisjoint(transition.args)] == []


@pytest.mark.parametrize("name", sorted(BODIES | FRAGMENTS))
def test_includes_exactly_the_fragments_it_needs(name: str) -> None:
    source = (BODIES | FRAGMENTS)[name]
    code = strip_comments(source)
    mentioned = set(re.findall(r"(?<![\w.'])(?<!local )\w+\b(?!')", code)) - defined_names(source)
    assert [fragment for fragment in USE.findall(source) if not EXPORTS[fragment] & mentioned] == []
    exported = mentioned & set().union(*EXPORTS.values())
    in_scope: list[tuple[int, set[str]]] = []
    for line in filter(None, source.splitlines()):
        indent = len(line) - len(line.lstrip())
        in_scope = [(depth, names) for depth, names in in_scope if depth <= indent]
        in_scope += [(indent, EXPORTS[fragment]) for fragment in included_fragments(line.lstrip(), TOP_LEVEL_USE)]
        called = exported & set(re.findall(r"(?<![\w.])(\w+)\(", strip_comments(line)))
        assert called <= set().union(*(names for _, names in in_scope)), line


def test_fragments_are_documented_and_define_their_own_name() -> None:
    for name, source in FRAGMENTS.items():
        assert source.startswith("-- "), name
        assert name in EXPORTS[name]


def test_bodies_use_only_shared_fragments_and_those_of_their_family() -> None:
    for name, source in BODIES.items():
        owners = {FRAGMENT_PATHS[fragment].relative_to(LUA).parts[0] for fragment in included_fragments(source)}
        assert owners <= {"lib", FAMILIES[name]}, name


def test_variables_of_lanes_and_claims_are_private_to_their_fragment() -> None:
    """Other files may only use a fragment's functions, its constants, and a table that has the fragment's own name."""
    for name, path in FRAGMENT_PATHS.items():
        if {"claim", "lanes", "limits"}.isdisjoint(path.relative_to(LUA).parts):
            continue
        for variable in EXPORTS[name] - {name, *re.findall(r"function (\w+)", FRAGMENTS[name])}:
            users = [other for other, source in (BODIES | FRAGMENTS).items() if re.search(rf"\b{variable}\b", source)]
            assert variable.isupper() or users == [name], variable


def test_every_fragment_is_used() -> None:
    used = {name for source in BODIES.values() for name in included_fragments(source)}
    assert used | {"check_slot_stable"} == set(FRAGMENTS)  # The prologue includes that one.


@every_transition
def test_script_defines_fragments_before_use_and_their_variables_once(transition: Transition) -> None:
    script = strip_comments(scripts.load_script(transition).text.decode())
    definitions = list(re.finditer(r"^local (?:function )?(\w+)", script, re.MULTILINE))
    # A table can also be passed whole, as in `ipairs(name)`.
    uses = list(re.finditer(r"\b(?=(?:ipairs|unpack)\((\w+)\)|(\w+)[(.[])", script))
    first_use = {use[1] or use[2]: use.start() for use in reversed(uses)}
    last_use = {use[1] or use[2]: use.start() for use in uses}
    for name in included_fragments(BODIES[transition.name]):
        definition, *copies = (found for found in definitions if found[1] == name)
        assert not (copies and re.search(r"^local (?!function )", FRAGMENTS[name], re.MULTILINE)), name
        assert last_use.get(name, 0) >= definition.end(), name
        assert first_use[name] >= definition.start(), name


def test_builtin_pcall_is_not_shadowed_where_a_fragment_needs_it() -> None:
    """Some files give the name `pcall` to `redis.pcall`, and an included fragment would inherit it."""
    alias = re.compile(r"local [\w, ]*\bpcall\b")
    users = {name for name, text in FRAGMENTS.items() if re.search(r"[^.]\bpcall\(", text) and not alias.search(text)}
    for name, source in (BODIES | FRAGMENTS).items():
        if found := alias.search(source):
            assert users.isdisjoint(included_fragments(source[found.end() :])), name


def test_reads_and_loops_are_bounded() -> None:
    for name, source in (BODIES | FRAGMENTS).items():
        found = {kind for kind, pattern in UNBOUNDED.items() if re.search(pattern, strip_comments(source))}
        assert found == ALLOWED_UNBOUNDED.get(name, set()), name


def test_no_global_functions() -> None:
    for name, source in (BODIES | FRAGMENTS).items():
        assert not re.search(r"^function \w", source, re.MULTILINE), name


def test_only_the_life_cycle_writes_a_state_or_deletes_a_row() -> None:
    lifecycle = {path.stem for path in (LUA / "lib" / "lifecycle").glob("*.lua")}
    writers = {name for name, source in (BODIES | FRAGMENTS).items() if changes_life_cycle(strip_comments(source))}
    assert writers - lifecycle == LIFECYCLE_SHORTCUTS | OTHER_WRITERS


@pytest.mark.parametrize(
    ("function", "pattern"),
    [
        ("is_blocked_score", r"(due\)?|or 0\)) [=~]= math\.huge"),
        ("is_moving_job", r"\b(if|elseif|and|or|not) \w+\.moved_to\b"),
        ("is_cancelled_job", r"\.cancelled [=~]="),
        ("is_undoing", r"\b(if|elseif|not) \(?\w+\.ending\b"),
        ("is_undo_incomplete", r"\.ending and \w+\.undo\b"),
        ("is_workflow_row", r"\b(job|row)\.workflow\b"),
    ],
)
def test_state_stored_as_another_is_only_tested_by_its_function(function: str, pattern: str) -> None:
    testers = {name for name, source in (BODIES | FRAGMENTS).items() if re.search(pattern, strip_comments(source))}
    assert function in FRAGMENTS
    assert testers <= {function}


def test_no_row_is_read_by_position() -> None:
    found = {}
    for name, source in (BODIES | FRAGMENTS).items():
        code = strip_comments(source)
        read = r"(?:'HMGET'|\b(?:read_row|read_fields|load_attempt)\()"
        rows = {"row", "job", *re.findall(rf"(\w+)(?:, \w+)* =\s+[^=\n]*{read}", code)}
        found[name] = re.findall(rf"\b(?:{'|'.join(rows)}|rows\[\w+\])\[\d|{read}[^()]*\)\[", code)
    assert [name for name, reads in found.items() if reads] == []


def test_only_records_and_hints_can_be_evicted() -> None:
    """The `volatile-*` policies evict any key that has a TTL. One that a guarantee depends on uses `delete_at`."""
    with_ttl = {name for name, source in (BODIES | FRAGMENTS).items() if re.search("'(P?EXPIRE|[EP]X)(AT)?'", source)}
    records = {
        "add_receipts",
        "add_tombstone",
        "append_history",
        "complete_job",
        "complete_jobs",
        "record_series",
        "record_usage",
        "store_stacks",
    }
    records.add("mark_resent")  # A mark only has an effect together with a result or a receipt.
    renewed_by_workers = {"lead_sweeps", "report_worker", "take"}
    hints = {"set_control", "discard_job"}  # Without the end of a discarded job's output, its reader gets a gap.
    hints.add("finish_move")  # Without its note, the error of an old handle does not name the copy.
    assert with_ttl == records | renewed_by_workers | hints
