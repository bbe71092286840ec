"""Properties of all transitions: atomicity, input validation, idempotence and behavior when out of memory."""

from fnmatch import fnmatchcase
from typing import cast

import pytest
from msgspec.structs import replace

from echomq.errors import EchoMQError, ServerError
from echomq.protocol.call import Call, ErrorReply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.scripts import load_script
from tests.contract.samples import SAMPLES, Sample
from tests.support.case import Case
from tests.support.jobs import J1, PARENT
from tests.support.lua_body import LuaBody
from tests.support.state import Entry, Seed, State

all_samples = pytest.mark.parametrize("sample", SAMPLES, ids=str)
STRING = Entry("string", b"foreign data")


def test_every_transition_has_a_sample() -> None:
    assert {name_of(sample) for sample in SAMPLES} == {transition.name for transition in TRANSITIONS}


TOLERATED = (
    # These find or remove damage.
    ("repair obliterate remove remove_schedule erase_usage index_lanes recount_lanes", "*"),
    # Health checks and the memory budget cover all queues with these.
    ("overview lanes waiting measure_records", "*"),
    # These only decide which call comes next, and that call fails.
    ("find_due list_features has_dependents", "*"),
    # Like a job, a corrupt schedule is set aside and reported.
    ("due_schedules list_schedules confirm_schedules fire_repeats", "schedules:* repeat:*"),
    # No limit depends on these indexes and records, and a check would add a command to each job.
    ("*", "tags* expiries history* receipts:* resent:* cancelled:* dead:cancelled gate_lanes gate:share:* fresh_next"),
    # Without this key, a lane that cannot start a job merely keeps its turns at the gate.
    ("*", "gate:standby:*"),
    # A statistic must not keep a job from ending.
    ("complete_many complete_recorded complete_reported reap greap_group", "metrics:*"),
    # These only learn that they need the key after their first write.
    ("rewind_times", "bucket"),
    ("block", "gweight gate:holders:* gate:line:* gate_pauses"),
    ("advance_gates", "gweight g:*:pending ring lanes gactive glimit paused"),
)
"""The transitions that may succeed although these keys are corrupt. `protocol/scripts.py` explains them."""

NEVER_TOLERATED = (("sweep_tags", "tags*"), ("sweep_expired", "expiries"), ("take", "fresh_next"))
"""Each of these indexes has one transition that depends on it, and has to report it."""

TOLERATES_CORRUPT_ROWS = (
    *("take", "gclaim", "gwclaim", "gbclaim", "promote", "reap", "greap_group"),
    *("complete_many", "complete_recorded", "complete_reported", "extend_many", "mark_started", "mark_stopping"),
    *("purge", "drain", "gdrain", "remove", "repair", "obliterate", "drop_records", "list_failures", "drop_failures"),
    *("get_attempt_info", "has_dependents", "watch_many", "fire_schedule", "fire_repeats", "pump", "deliver"),
    *("advance_gates", "sweep_gates", "resume_gate", "sweep_workflows"),
)
"""Transitions that handle a corrupt row instead of replying WRONGTYPE."""

UNNAMED = (
    ("complete retry delay suspend extend add_log", "active pending schedule wake job:*:logs"),
    ("mark_started report_worker register_queues", "active {emq}:workers* {emq}:queues"),
)
"""These run very often, and leave a check to a command that they need anyway. The server's error names no key."""


@all_samples
@pytest.mark.slow
@pytest.mark.sample(one_in=1)
def test_corrupt_key_fails_the_call_before_its_first_write(case: Case, sample: Sample) -> None:
    """Give each key that the call may touch the wrong type, one at a time.

    If the call needs that key, it must fail, name the key and change nothing. A job's own keys may instead affect only
    that job, which test_corruption.py covers.
    """
    seed, call = sample.build(case)
    before, after = run_sample(case, seed, call)
    name, used = call.transition.name, trace_keys(case, seed, call)
    case.given(seed)
    for key in sorted({*before, *after, *call.keys, *used} - {case.keys.base}):
        is_text = is_string(key, before, after) or used.get(key) in (b"GET", b"SET", b"APPEND")
        foreign = Entry("hash", {b"x": b"1"}) if is_text else STRING
        case.body.load({key: foreign})
        reply, end = case.body.reply(call), case.body.dump()
        is_unchanged, short = end == {**before, key: foreign}, key.removeprefix(case.keys.base).decode()
        if isinstance(reply, ErrorReply):
            assert reply.code == "WRONGTYPE", reply
            assert is_unchanged, f"{name} failed for {short} after writing"
            is_named = f" {key.decode()} " in reply.text or f"the row of {short.removeprefix('job:')} " in reply.text
            assert is_named or is_listed(UNNAMED, name, short), f"{name} did not name {short}"
        elif short.startswith("job:") and short.count(":") == 1 and name not in TOLERATES_CORRUPT_ROWS:
            assert end.get(key) == foreign, f"{name} overwrote {short}"
            if key != case.keys.job(PARENT):  # A parent with a corrupt row is treated as missing.
                assert before.get(key) == after.get(key), f"{name} succeeded although it should have written {short}"
        elif short.startswith("job:"):  # It may be deleted with its job, or replaced by the job's result.
            assert end.get(key) in (foreign, None) or short.endswith(":result"), f"{name} overwrote {short}"
        elif is_listed(NEVER_TOLERATED, name, short) or not is_listed(TOLERATED, name, short):
            assert key not in used, f"{name} ignored that {short} is corrupt"
            assert end.get(key) == foreign, f"{name} overwrote {short}"
            assert before.get(key) == after.get(key), f"{name} succeeded although it should have written {short}"
        elif end.get(key) not in (foreign, None):
            assert short.startswith(("history:", "resent:", "gate:share:")), f"{name} overwrote {short}"
        restore(case, seed, before, end)


def restore(case: Case, seed: Seed, before: State, now: State) -> None:
    """Return to the seed, whose dump is `before`. Only the keys that differ are loaded again."""
    changed = [key for key in {*before, *now} if before.get(key) != now.get(key)]
    case.body.delete(changed)
    case.body.load({key: entry for key, entry in seed.state().items() if key in changed})


def is_listed(exceptions: tuple[tuple[str, str], ...], transition: str, key: str) -> bool:
    patterns = [each for names, keys in exceptions if {transition, "*"} & set(names.split()) for each in keys.split()]
    return any(fnmatchcase(key, pattern) for pattern in patterns)


_TRACER = b"""
local server, used = redis, {}
local function traced(run)
  return function(...)
    local command, key = ...
    used[#used + 1] = key and { key, command }
    return run(...)
  end
end
local redis = setmetatable({ call = traced(server.call), pcall = traced(server.pcall) }, { __index = server })
local function script() %b
end
script()
return used
"""
_UNTYPED_COMMANDS = (b"DEL", b"UNLINK", b"EXISTS", b"PEXPIRE", b"PEXPIREAT", b"PUBLISH", b"PUBSUB", b"SCAN")


def trace_keys(case: Case, seed: Seed, call: Call[object]) -> dict[bytes, bytes]:
    """Return a command for each key whose type matters to the script, even if the key does not exist."""
    if not isinstance(case.body, LuaBody) or case.body.name != "lua":
        return {}
    case.given(seed)
    script = _TRACER % load_script(call.transition).text
    used = case.body.connection.execute("EVAL", script, len(call.keys), *call.keys, *call.args)
    assert isinstance(used, list), used
    return {key: command for key, command in used if command not in _UNTYPED_COMMANDS}


@all_samples
@pytest.mark.sample(20)
def test_declared_key_of_wrong_type_is_never_overwritten(case: Case, sample: Sample) -> None:
    seed, call = sample.build(case)
    before, _ = run_sample(case, seed, call)
    for key in call.keys:
        if key == case.keys.base:
            continue
        foreign = (
            Entry("hash", {b"x": b"1"})
            if call.transition.name == "lead_sweeps"
            or key.startswith(
                (
                    b"{emq}:worker:",
                    b"{emq}:tasks:",
                    b"{emq}:bucket:",
                    case.keys.dedup("k"),
                    case.keys.move_receipt(J1),
                    case.keys.relay_marker("t"),
                    case.keys.resent,
                    case.keys.schedule_handover("s"),
                    case.keys.stacks("w"),
                )
            )
            else STRING
        )
        corrupted = {**{k: entry for k, entry in before.items() if k != key}, key: foreign}
        case.body.flush()
        case.body.load(corrupted)
        start = case.body.dump()
        reply = case.body.reply(call)
        if isinstance(reply, ErrorReply):
            assert reply.code == "WRONGTYPE", reply
            assert case.body.dump() == start
        elif call.transition.name not in ("remove", "obliterate", "remove_schedule"):
            assert case.body.dump().get(key) == foreign


@all_samples
@pytest.mark.sample(one_in=1)  # Every sampled run then covers every transition.
def test_idempotent_transitions_are_safe_to_repeat(case: Case, sample: Sample) -> None:
    seed, call = sample.build(case)
    _, once = run_sample(case, seed, call)
    case.body.reply(call)
    twice = case.body.dump()
    if call.transition.idempotent:
        assert twice == once, f"{call.transition.name} is declared idempotent"


def test_non_idempotent_transitions_change_state_when_repeated(case: Case) -> None:
    """Guards against marking a transition as unsafe to retry without need."""
    unchanged: set[str] = set()
    changed: set[str] = set()
    for sample in SAMPLES:
        seed, call = sample.build(case)
        if call.transition.idempotent:
            continue
        _, once = run_sample(case, seed, call)
        first = case.body.dump()
        case.body.reply(call)
        (changed if case.body.dump() != once or first != once else unchanged).add(call.transition.name)
    assert unchanged - changed == CHANGES_BELOW_RESOLUTION


CHANGES_BELOW_RESOLUTION = {"reschedule"}
"""Repeating these moves a timestamp by milliseconds, which rounding to hours hides."""


@pytest.mark.parametrize("body", ["lua", "module"], indirect=True)  # Only a real server has `maxmemory`.
@all_samples
@pytest.mark.sample(30)
def test_out_of_memory_is_atomic(case: Case, sample: Sample) -> None:
    """The server rejects the first write that allocates, so no other write may precede it."""
    assert isinstance(case.body, LuaBody)
    seed, call = sample.build(case)
    _, after = run_sample(case, seed, call)
    case.given(seed)
    before = case.body.dump()
    case.body.connection.execute("CONFIG", "SET", "maxmemory", "1")
    try:
        reply = case.body.reply(call)
    finally:
        case.body.connection.execute("CONFIG", "SET", "maxmemory", "0")
    if isinstance(reply, ErrorReply):
        assert reply.code == "OOM"
        assert case.body.dump() == before
    else:
        assert case.body.dump() == after


@all_samples
@pytest.mark.slow
def test_runs_on_empty_database(case: Case, sample: Sample) -> None:
    """No call fails on a missing queue, and only calls that add data create keys."""
    _, call = sample.build(case)
    case.body.flush()
    try:
        case.body.run(call)
    except ServerError as error:
        raise AssertionError(f"{call.description} failed over an empty database") from error
    sets = ("gweight", "glimit", "gpause", "set_concurrency", "set_max_backlog", "shard_count", "register_schedule")
    limits = ("set_limits", "set_lane_limits", "pause_for", "declared_limits", "set_task_rule", "retention_policy")
    creates_keys = ("enqueue", "genqueue", "enqueue_many", "schedule", "pause", "lease_node", *sets)
    if call.transition.name not in (
        *creates_keys,
        *limits,
        "pause_gate",
        *("draft_workflow", "deliver"),
        "accept_move",
        "enqueue_unique",
        "relay",
        "mark_resent",
        "append_audit",
        "take_notices",
        "check_clock",
        "register_queues",
        "report_worker",
        "record_series",
        "record_usage",
        "index_results",
        "set_control",
        "store_stacks",
        *("declare", "hand_over_schedule"),
        *("add_markers", "reserve_token", "campaign", "lead_sweeps", "check_continuity"),
    ):
        case.assert_state({})


def run_sample(case: Case, seed: Seed, call: Call[object]) -> tuple[State, State]:
    """Run the call on its seed and return the states before and after."""
    case.given(seed)
    before = case.body.dump()
    reply = case.body.reply(call)
    assert not isinstance(reply, ErrorReply), f"the sample was rejected: {reply}"
    return before, case.body.dump()


def is_string(key: bytes, *states: State) -> bool:
    return any(key in state and state[key].kind == "string" for state in states)


def name_of(sample: Sample) -> str:
    word = sample.name.split()[0]
    return {"enqueue_in": "schedule", "enqueue_at": "schedule", "bury": "retry"}.get(word, word)


@all_samples
@pytest.mark.sample(12)
def test_invalid_stored_number_is_atomic(case: Case, sample: Sample) -> None:
    """The call either succeeds or fails without changing anything."""
    seed, call = sample.build(case)
    before, _ = run_sample(case, seed, call)
    for key, field in numeric_fields(before):
        for garbage in (b"abc", b"", b"1.5", b"9" * 30):
            value = {**dict(cast("dict[bytes, bytes]", before[key].value)), field: garbage}
            case.body.flush()
            case.body.load({**before, key: Entry("hash", value)})
            start = case.body.dump()
            try:
                case.body.run(call)
            except EchoMQError:
                assert case.body.dump() == start, f"{field!r}={garbage!r} of {key!r} left {call.description} half done"


def numeric_fields(state: State) -> list[tuple[bytes, bytes]]:
    """Return the numeric hash fields, excluding timestamps."""
    names = (b"attempts", b"max_attempts", b"unspent", b"stalled", b"count")
    return [
        (key, field)
        for key, entry in state.items()
        if entry.kind == "hash"
        for field in [*cast("dict[bytes, bytes]", entry.value), b"max_attempts", b"unspent"]
        if field in names or key.endswith((b":gactive", b":glimit"))
    ]


NUMBERS = frozenset(
    [
        "lease_ms",
        "limit",
        "budget",
        "size",
        "delay_ms",
        "max_attempts",
        "value",
        "age_ms",
        "count",
        "start",
        "keep",
        "mark_ms",
        "last_ms",
        "node",
        "cap",
        "park_ms",
        "weight",
        "most",
        "every_ms",
        "phase_ms",
        "grace_ms",
        "due_ms",
        "tick",
        "receipt_ttl_ms",
        "ttl_ms",
        "max_jobs",
        "max_bytes",
        "max_age_ms",
        "before",
        "duration_ms",
        "rate",
        "lane_rate",
        "lane_concurrency",
        "concurrency",
        "first",
        "jobs",
        "retention_ms",
        "sequence",
        "period_ms",
        "max_delay_ms",
        "recheck_ms",
        "deadline",
    ]
)
"""Names of numeric arguments."""


@pytest.mark.parametrize(
    "body", ["lua", "module"], indirect=True
)  # Only server-side code can receive unvalidated arguments.
@pytest.mark.parametrize("garbage", [b"abc", b"-1", b"1.5", b"nan", b"inf", b"1e300", b" "])
@all_samples
@pytest.mark.sample(90)
def test_invalid_numeric_argument_is_rejected_before_writing(case: Case, sample: Sample, garbage: bytes) -> None:
    seed, call = sample.build(case)
    transition = call.transition
    for index, name in enumerate(transition.args[: len(call.args)]):
        is_number = name in NUMBERS or (transition.name, name) == ("wake", "wakeups")
        is_number &= (transition.name, name) not in (("send_signal", "value"), ("save_step", "value"))  # Any bytes.
        if not is_number or (name == "value" and garbage == b"-1"):
            continue
        args = [*call.args]
        args[index] = garbage
        case.given(seed)
        before = case.body.dump()
        reply = case.body.reply(replace(call, args=args))
        assert isinstance(reply, ErrorReply), f"{transition.name} accepted {name}={garbage!r}"
        assert case.body.dump() == before


@all_samples
@pytest.mark.sample(30)
def test_wrong_arity_is_rejected_before_writing(case: Case, sample: Sample) -> None:
    """Other clients call the scripts too, and may drop empty trailing arguments."""
    seed, call = sample.build(case)
    transition = call.transition
    wrong = [replace(call, args=call.args[:count]) for count in range(len(call.args))]
    wrong += [replace(call, args=[*call.args, *[b""] * count]) for count in (1, 2, 3)]
    wrong += [replace(call, keys=call.keys[:count]) for count in range(len(call.keys))]
    wrong += [replace(call, keys=[*call.keys, case.keys.meta])]
    for other in wrong:
        if transition.accepts(len(other.keys), len(other.args)):
            continue
        case.given(seed)
        before = case.body.dump()
        reply = case.body.reply(other)
        assert isinstance(reply, ErrorReply)
        assert reply.text == f"ERR {transition.usage}"
        assert case.body.dump() == before


@all_samples
@pytest.mark.sample(40)
def test_omitting_optional_arguments_is_atomic(case: Case, sample: Sample) -> None:
    seed, call = sample.build(case)
    transition = call.transition
    fewest = len(transition.args) - transition.optional_args
    for count in range(fewest, len(call.args)):
        if transition.accepts(len(call.keys), count):
            case.given(seed)
            before = case.body.dump()
            reply = case.body.reply(replace(call, args=call.args[:count]))
            assert not isinstance(reply, ErrorReply) or case.body.dump() == before


NEEDS_MEMORY = frozenset(
    [
        "enqueue",
        "genqueue",
        "enqueue_many",
        "begin_move",
        "accept_move",
        "enqueue_unique",
        "schedule",
        "update_data",
        "update_progress",
        "add_log",
        "append_audit",
        "add_markers",
        "campaign",
        "check_continuity",
        "send_signal",
        "lease_node",
        "register_queues",
        "record_series",
        "record_usage",
        "index_results",
        "append_output",
        "set_control",
        "store_stacks",
        "repair",
        "register_schedule",
        "run_schedule",
        "fire_schedule",
        "fire_repeats",
        "draft_workflow",
        "relay",
        "rerun_job",
        "mark_resent",
    ]
)
"""Transitions that add data. All others must work when out of memory, or a full server could not be drained."""


@pytest.mark.parametrize("body", ["lua", "module"], indirect=True)
@all_samples
@pytest.mark.slow
def test_queue_can_be_drained_when_out_of_memory(case: Case, sample: Sample) -> None:
    assert isinstance(case.body, LuaBody)
    seed, call = sample.build(case)
    if call.transition.name in NEEDS_MEMORY:
        return
    case.given(seed)
    case.body.connection.execute("CONFIG", "SET", "maxmemory", "1")
    try:
        reply = case.body.reply(call)
    finally:
        case.body.connection.execute("CONFIG", "SET", "maxmemory", "0")
    assert not isinstance(reply, ErrorReply), f"{call.transition.name} was rejected by a full server: {reply}"
