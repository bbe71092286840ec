"""A corrupt job affects only itself and its children. Any other corrupt key fails the call, and is named."""

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from echomq._utils.errors import CorruptCounterError
from echomq.protocol import Completed, Completion, Corrupt, Stale
from echomq.protocol.ack.calls import bury, complete, complete_many, delay, release, retry
from echomq.protocol.call import ErrorReply
from echomq.protocol.claim.calls import claim, gclaim, take
from echomq.protocol.claim.records import Taken
from echomq.protocol.jobs.calls import promote_now, remove, reprocess
from echomq.protocol.jobs.records import Removed
from echomq.protocol.maintenance.calls import promote, purge, reap, repair
from echomq.protocol.maintenance.records import Reaped
from echomq.protocol.records import Token
from echomq.protocol.scripts import load_script
from echomq.testing.server.lua import get_interpreter
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, PARENT, RED
from tests.support.lua_body import LuaBody
from tests.support.memory_body import MemoryBody, make_script
from tests.support.state import HOUR, Seed

FOREIGN = b"foreign data"
HUGE = b"9" * 20
INT64_MIN = b"-9223372036854775808"
red = RED.encode()


@dataclass(frozen=True, slots=True)
class Corruption:
    """One kind of corruption. `apply` adds it to a seed; `text` returns the expected error."""

    name: str
    apply: Callable[[Seed], Seed]
    text: Callable[[Seed], bytes]

    def __str__(self) -> str:
        return self.name


def wrong_type(name: str, key_of: Callable[[Seed], bytes]) -> Corruption:
    """Give a key the wrong type."""

    def apply(seed: Seed) -> Seed:
        key = key_of(seed)
        is_string = key.endswith(b":dependencies")
        seed.delete_key(key)
        return seed.fields(key, x=b"1") if is_string else seed.string(key, FOREIGN)

    return Corruption(name, apply, lambda seed: b"WRONGTYPE the key %b holds a value of another type" % key_of(seed))


def invalid_in_flight(name: str, value: bytes) -> Corruption:
    def apply(seed: Seed) -> Seed:
        return seed.fields(seed.keys.group_active, **{RED: value})

    def text(seed: Seed) -> bytes:
        return b"ERR the field %b of %b is not a valid integer" % (red, seed.keys.group_active)

    return Corruption(name, apply, text)


def parent_subkey(suffix: bytes) -> Callable[[Seed], bytes]:
    return lambda seed: seed.keys.job(PARENT) + suffix


def invalid_dependencies(name: str, value: bytes) -> Corruption:
    key_of = parent_subkey(b":dependencies")
    return Corruption(
        name,
        lambda seed: seed.string(key_of(seed), value),
        lambda seed: b"ERR %b is not a valid integer" % key_of(seed),
    )


LANES = (
    wrong_type("lane", lambda seed: seed.keys.lane(RED)),
    wrong_type("ring", lambda seed: seed.keys.ring),
    wrong_type("gactive", lambda seed: seed.keys.group_active),
    wrong_type("glimit", lambda seed: seed.keys.group_limit),
    wrong_type("paused", lambda seed: seed.keys.paused),
    wrong_type("wake", lambda seed: seed.keys.wake),
    Corruption(
        "limit: text",
        lambda seed: seed.fields(seed.keys.group_limit, **{RED: b"few"}),
        lambda seed: b"ERR the field %b of %b is not a valid integer" % (red, seed.keys.group_limit),
    ),
    invalid_in_flight("in flight: text", b"many"),
    invalid_in_flight("in flight: huge", HUGE),
    invalid_in_flight("in flight: int64 min", INT64_MIN),
)
PARENTS = (
    wrong_type("processed", parent_subkey(b":processed")),
    wrong_type("failed", parent_subkey(b":failed")),
    wrong_type("unsuccessful", parent_subkey(b":unsuccessful")),
    wrong_type("dependencies", parent_subkey(b":dependencies")),
    invalid_dependencies("dependencies: text", b"many"),
    invalid_dependencies("dependencies: huge", HUGE),
    invalid_dependencies("dependencies: int64 min", INT64_MIN),
)
lane_corruptions = pytest.mark.parametrize("corruption", LANES, ids=str)
parent_corruptions = pytest.mark.parametrize("corruption", PARENTS, ids=str)
invalid_integers = pytest.mark.parametrize("value", [b"abc", b"", b"1.5", b"01", b" 1", HUGE, INT64_MIN, b"9" * 16])


def with_wakeup(after: Seed, corruption: Corruption) -> Seed:
    """Expect one wake-up, unless `wake` is the corrupt key."""
    return after if corruption.name == "wake" else after.queued_wakeups(1)


# --- batch transitions ------------------------------------------------------------------------------------------------


@lane_corruptions
def test_corrupt_lane_fails_batches(case: Case, corruption: Corruption) -> None:
    seed = case.seed().active(J1, 1, expires=-1, group=red).in_flight(RED, 1).scheduled(J2, due=-1, group=red)
    case.given(corruption.apply(seed.pending(J3, 1)))
    items = [Completion(job, Token(1)) for job in (J3, J1)]
    for call in (complete_many(case.keys, items), promote(case.keys), reap(case.keys)):
        assert_error_starts_with(case, call, corruption.text(seed))


@lane_corruptions
def test_corrupt_lane_fails_claims(case: Case, corruption: Corruption) -> None:
    seed = case.seed().pending(J1, group=red).pending(J2, group=BLUE.encode()).ring(RED, BLUE)
    case.given(corruption.apply(seed))
    for size in (1, 2):  # With one slot, the lanes compete.
        assert_error_starts_with(case, take(case.keys, lease_ms=HOUR, size=size), corruption.text(seed))
    assert_error_starts_with(case, gclaim(case.keys, lease_ms=HOUR), corruption.text(seed))


def test_corrupt_flat_set_only_affects_late_completions(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).row(J2, state=b"pending", attempts=b"1")
    case.given(seed.string(case.keys.pending, FOREIGN))
    call = complete_many(case.keys, [Completion(job, Token(1)) for job in (J1, J2)])
    case.assert_names_corrupt_key(call, case.keys.pending)
    case.assert_step(
        complete_many(case.keys, [Completion(J1, Token(1))]), (Completed(J1),), seed.copy().delete_job(J1).completed(1)
    )


@parent_corruptions
def test_complete_many_isolates_corrupt_parent(case: Case, corruption: Corruption) -> None:
    seed = corruption.apply(
        case.seed().awaiting_children(PARENT, 2).active(J1, 1, expires=1, parent=PARENT).active(J2, 1, expires=1)
    )
    case.given(seed)
    items = [Completion(J1, Token(1)), Completion(J2, Token(1))]
    case.assert_step(
        complete_many(case.keys, items), (Corrupt(J1), Completed(J2)), seed.copy().delete_job(J2).completed(1)
    )


def test_corrupt_outbox_fails_complete_many(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1, parent=PARENT, parent_queue=b"other").active(J2, 1, expires=1)
    seed.string(case.keys.base + b"flow:outbox", FOREIGN)
    case.given(seed)
    items = [Completion(J1, Token(1)), Completion(J2, Token(1))]
    case.assert_wrong_type(complete_many(case.keys, items), match="flow:outbox")


def test_complete_many_reports_stale_before_corruption(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=1, group=red).string(case.keys.lane(RED), FOREIGN)
    case.given(seed)
    case.assert_no_change(complete_many(case.keys, [Completion(J1, Token(1))]), (Stale(J1),))


@parent_corruptions
@pytest.mark.parametrize("policy", [b"fp", b"id"])
@pytest.mark.sample(5)
def test_reap_dead_letters_exhausted_child_of_corrupt_parent(case: Case, corruption: Corruption, policy: bytes) -> None:
    seed = (
        case.seed()
        .awaiting_children(PARENT, 2)
        .active(J1, 3, expires=-2, parent=PARENT, parent_policy=policy, group=red)
        .active(J2, 1, expires=-1)
    )
    seed = corruption.apply(seed.in_flight(RED, 2))
    case.given(seed)
    after = (
        seed.copy()
        .dead(J1, last_error=corruption.text(seed), died_at=0)
        .pending(J2)
        .in_flight(RED, 1)
        .queued_wakeups(1)
    )
    entry = [b"", b"fail", case.keys.wire_name.encode(), PARENT.encode(), J1.encode(), policy, b"corrupt data"]
    after.list_items(case.keys.flow_outbox, b"\0".join(entry))
    case.assert_step(reap(case.keys, max_attempts=3), Reaped((J2,), (J1,), (), more=False), after)


@invalid_integers
@pytest.mark.parametrize("field", ["attempts", "unspent", "max_attempts"])
@pytest.mark.sample(7)
def test_reap_dead_letters_job_with_invalid_counter(case: Case, field: str, value: bytes) -> None:
    seed = case.seed().active(J1, 1, expires=-2).row(J1, **{field: value}).active(J2, 1, expires=-1)
    case.given(seed)
    text = b"ERR the field %b of %b is not a valid integer" % (field.encode(), case.keys.job(J1))
    after = seed.copy().dead(J1, last_error=text, died_at=0).pending(J2).queued_wakeups(1)
    case.assert_step(reap(case.keys), Reaped((J2,), (J1,), (), more=False), after)


@invalid_integers
def test_take_dead_letters_job_with_invalid_attempts(case: Case, value: bytes) -> None:
    seed = case.seed().pending(J1, value).pending(J2)
    case.given(seed)
    text = b"ERR the field attempts of %b is not a valid integer" % case.keys.job(J1)
    verdict = case.body.run(take(case.keys, lease_ms=HOUR, size=5))
    assert isinstance(verdict, Taken)
    assert [item.job_id for item in verdict.jobs] == [J2]
    assert verdict.corrupt == (J1,)
    case.assert_state(seed.copy().dead(J1, last_error=text, died_at=0).active(J2, 1, expires=1))


@lane_corruptions
@pytest.mark.sample(3)
def test_repair_skips_corrupt_lane(case: Case, corruption: Corruption) -> None:
    seed = corruption.apply(case.seed().row(J1, state=b"active", group=red).row(J2, state=b"active").in_flight(RED, 1))
    case.given(seed)
    assert case.body.run(repair(case.keys)).job_ids == (J2,)
    case.assert_state(with_wakeup(seed.copy().pending(J2), corruption))


@pytest.mark.parametrize("fault", [b"error('the fault')", b"error({ err = 'NOPERM the fault' })"])
def test_other_error_in_a_lane_is_not_taken_for_corruption(case: Case, fault: bytes) -> None:
    case.given(case.seed().row(J1, state=b"active", group=red))
    call = repair(case.keys)
    source = load_script(call.transition, standalone=True).text.replace(b"return load_lane(base, group)", fault)
    if isinstance(case.body, MemoryBody):
        reply = get_interpreter().run(case.body.database, make_script(source.decode()), call.keys, call.args)
    else:
        assert isinstance(case.body, LuaBody)
        reply = case.body.connection.execute("EVAL", source, len(call.keys), *call.keys, *call.args)
    assert isinstance(reply, ErrorReply)
    assert "the fault" in reply.text


def test_purge_treats_invalid_died_at_as_missing(case: Case) -> None:
    for value in (b"nan", b"abc", HUGE):
        seed = case.seed().dead(J2, 1, died_at=0)
        case.given(seed.copy().dead(J1, 1, died_at=value))
        assert case.body.run(purge(case.keys, age_ms=HOUR)).count == 1
        case.assert_state(seed)


@pytest.mark.parametrize("value", [HUGE, b"%d" % (2**63 - 1), b"abc"])
def test_invalid_metric_does_not_fail_batch(case: Case, value: bytes) -> None:
    keys, seed = case.keys, case.seed().active(J1, 1, expires=1).active(J2, 3, expires=-1)
    case.given(seed.fields(keys.metrics_completed, count=value).fields(keys.metrics_failed, count=value))
    after = seed.copy().delete_job(J1)
    case.assert_step(complete_many(keys, [Completion(J1, Token(1))]), (Completed(J1),), after)
    after.dead(J2, last_error=b"lease lapsed on attempt 3, and no attempt is left", died_at=0)
    case.assert_step(reap(keys, max_attempts=3), Reaped((), (J2,), (), more=False), after)


def test_invalid_metric_does_not_fail_superseded_or_cancelled_job(case: Case) -> None:
    keys, seed = case.keys, case.seed().active(J1, 1, expires=1).active(J2, 1, expires=1)
    case.given(seed.fields(keys.metrics_completed, superseded=b"x").string(keys.base + b"metrics:cancelled", FOREIGN))
    case.body.run(complete(keys, J1, Token(1), superseded=True))
    case.body.run(bury(keys, J2, Token(1), error="e", cancelled=True))
    assert keys.active not in case.body.dump()


@lane_corruptions
def test_remove_only_fails_if_it_has_to_change_the_corrupt_lane(case: Case, corruption: Corruption) -> None:
    seed = corruption.apply(case.seed().active(J1, 1, expires=1, group=red).in_flight(RED, 1).dead(J2, 1, group=red))
    case.given(seed)
    assert_error_starts_with(case, remove(case.keys, J1), corruption.text(seed))
    case.assert_step(remove(case.keys, J2), Removed(J2), seed.copy().delete_job(J2))


# --- single-job transitions fail atomically and name the corrupt key --------------------------------------------------


def assert_error_starts_with(case: Case, call: object, text: bytes) -> None:
    before = case.body.dump()
    reply = case.body.reply(call)  # type: ignore[arg-type]  # any call
    assert isinstance(reply, ErrorReply), reply
    assert reply.text.startswith(text.decode())
    assert case.body.dump() == before


@lane_corruptions
def test_corrupt_lane_rejects_single_job_calls(case: Case, corruption: Corruption) -> None:
    seed = corruption.apply(case.seed().active(J1, 1, expires=1, group=red).in_flight(RED, 1))
    case.given(seed)
    text = corruption.text(seed)
    for call in (
        complete(case.keys, J1, Token(1)),
        retry(case.keys, J1, Token(1), delay_ms=0, max_attempts=3, error="e"),
        release(case.keys, J1, Token(1)),
        delay(case.keys, J1, Token(1), delay_ms=0),
    ):
        assert_error_starts_with(case, call, text)
    case.given(corruption.apply(case.seed().dead(J1, 1, group=red).in_flight(RED, 1)))
    assert_error_starts_with(case, reprocess(case.keys, J1), text)
    case.given(corruption.apply(case.seed().scheduled(J1, due=1, group=red).in_flight(RED, 1)))
    assert_error_starts_with(case, promote_now(case.keys, J1), text)


@parent_corruptions
def test_corrupt_parent_rejects_child_ack(case: Case, corruption: Corruption) -> None:
    seed = corruption.apply(case.seed().awaiting_children(PARENT, 2).active(J1, 1, expires=1, parent=PARENT))
    case.given(seed)
    assert_error_starts_with(case, complete(case.keys, J1, Token(1)), corruption.text(seed))
    final_retry = retry(case.keys, J1, Token(1), delay_ms=0, max_attempts=0, error="e")
    assert_error_starts_with(case, final_retry, corruption.text(seed))


@lane_corruptions
@pytest.mark.sample(3)
def test_corrupt_parent_lane_rejects_child_ack(case: Case, corruption: Corruption) -> None:
    seed = (
        case.seed()
        .awaiting_children(PARENT, 2)
        .row(PARENT, group=red)
        .in_flight(RED, 1)
        .active(J1, 1, expires=1, parent=PARENT)
    )
    seed = corruption.apply(seed.active(J2, 1, expires=1, group=BLUE.encode()).in_flight(BLUE, 1))
    case.given(seed)
    assert_error_starts_with(case, complete(case.keys, J1, Token(1)), corruption.text(seed))
    assert_error_starts_with(case, complete_many(case.keys, [Completion(J1, Token(1))]), corruption.text(seed))


@invalid_integers
@pytest.mark.sample(3)
def test_counters_are_validated_before_writing(case: Case, value: bytes) -> None:
    item = Token(1)
    final_retry = retry(case.keys, J1, item, delay_ms=0, max_attempts=0, error="e")
    failing = retry(case.keys, J1, item, delay_ms=0, max_attempts=3, error="e")
    leased = case.seed().active(J1, 1, expires=1)
    unspent, capped = leased.copy().row(J1, unspent=value), leased.copy().row(J1, max_attempts=value)
    seeds = (
        (leased.copy().fields(case.keys.metrics_completed, count=value), complete(case.keys, J1, item)),
        (leased.copy().fields(case.keys.metrics_failed, count=value), final_retry),
        (unspent, failing),
        (unspent, release(case.keys, J1, item)),
        (unspent, delay(case.keys, J1, item, delay_ms=0, uncounted=True)),
        (capped, failing),
        (case.seed().pending(J1, value), claim(case.keys, lease_ms=HOUR)),
        (case.seed().dead(J1, value), reprocess(case.keys, J1, reset_attempts=True)),
    )
    for seed, call in seeds:
        case.given(seed)
        case.assert_raises(call, CorruptCounterError)


def test_stale_is_reported_before_corruption(case: Case) -> None:
    item, dependencies = Token(1), case.keys.job(PARENT) + b":dependencies"
    case.given(
        case.seed().awaiting_children(PARENT, 2).dead(J1, 1, parent=PARENT, unspent=HUGE).string(dependencies, HUGE)
    )
    case.assert_no_change(complete(case.keys, J1, item), Stale(J1))
    case.assert_no_change(complete_many(case.keys, [Completion(J1, item)]), (Stale(J1),))
    case.assert_no_change(delay(case.keys, J1, item, delay_ms=0, uncounted=True), Stale(J1))
    for max_attempts in (0, 3):
        case.assert_no_change(retry(case.keys, J1, item, delay_ms=0, max_attempts=max_attempts, error="e"), Stale(J1))


def test_stale_is_reported_when_active_set_is_corrupt(case: Case) -> None:
    case.given(case.seed().pending(J1, 2).string(case.keys.active, FOREIGN))
    case.assert_no_change(complete(case.keys, J1, Token(1)), Stale(J1))
    case.assert_no_change(release(case.keys, J1, Token(1)), Stale(J1))
    case.assert_no_change(delay(case.keys, J1, Token(1), delay_ms=0), Stale(J1))
    case.assert_no_change(retry(case.keys, J1, Token(1), delay_ms=0, max_attempts=3, error="e"), Stale(J1))
    for call in (
        complete(case.keys, J1, Token(2)),
        release(case.keys, J1, Token(2)),
        delay(case.keys, J1, Token(2), delay_ms=0),
        retry(case.keys, J1, Token(2), delay_ms=0, max_attempts=3, error="e"),
    ):
        case.assert_wrong_type(call)
