"""Limits that another client has stored: any integer is valid, and a malformed value fails until it is overwritten."""

from collections.abc import Callable

import pytest

from echomq.protocol import Completed, Completion
from echomq.protocol.ack.calls import complete_many
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import take
from echomq.protocol.enqueue.calls import genqueue
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import glimit
from echomq.protocol.limits.calls import get_limits, get_max_backlog, set_lane_limits, set_limits
from echomq.protocol.limits.records import RateLimit
from echomq.protocol.queries.calls import overview
from echomq.protocol.queues.calls import set_concurrency
from echomq.protocol.records import Token
from tests.contract.claim.helpers import take_jobs
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, RED
from tests.support.state import HOUR, Seed

HOURLY = RateLimit(1, HOUR)
SETTERS: dict[tuple[str, str], Callable[[QueueKeys], Call[object]]] = {
    ("glimit", RED): lambda keys: set_lane_limits(keys, RED, concurrency=1),
    ("grate", RED): lambda keys: set_lane_limits(keys, RED, rate=HOURLY),
    ("meta", "concurrency"): lambda keys: set_concurrency(keys, 1),
    ("meta", "rate"): lambda keys: set_limits(keys, rate=HOURLY),
    ("gdefaults", "concurrency"): lambda keys: set_limits(keys, lane_concurrency=1),
    ("gdefaults", "rate"): lambda keys: set_limits(keys, lane_rate=HOURLY),
}


def with_value(case: Case, value: bytes, *places: tuple[str, str]) -> Seed:
    """Return a lane with two jobs, and this value in each of the hash fields."""
    seed = case.seed().pending(J1, group=RED.encode()).pending(J2, group=RED.encode()).ring(RED)
    for suffix, field in places:
        seed.fields(case.keys.base + suffix.encode(), **{field: value})
    return seed


@pytest.mark.parametrize("value", [b"%d" % (2**53 - 1), b"%d" % (2**63 - 1), b"9" * 400, b"007"], ids=len)
def test_any_integer_is_a_limit(case: Case, value: bytes) -> None:
    places = [("glimit", RED), ("gweight", RED), ("meta", "concurrency"), ("gdefaults", "concurrency")]
    case.given(with_value(case, value, *places))
    case.body.run(genqueue(case.keys, J3, b"x", lane=RED))
    assert take_jobs(case, 5) == [J1, J2, J3]
    assert case.body.run(complete_many(case.keys, [Completion(J1, Token(1))])) == (Completed(J1),)
    case.body.run(get_limits(case.keys, [RED]))


@pytest.mark.parametrize("place", SETTERS, ids=" ".join)
def test_malformed_limit_fails_until_it_is_overwritten(case: Case, place: tuple[str, str]) -> None:
    key = case.keys.base + place[0].encode()
    case.given(with_value(case, b"junk", place))
    case.assert_names_corrupt_key(take(case.keys, lease_ms=HOUR, size=5), key)
    case.assert_names_corrupt_key(get_limits(case.keys, [RED]), key)
    case.body.run(overview(case.keys))
    case.body.run(SETTERS[place](case.keys))
    assert take_jobs(case, 5) == [J1]


def test_no_malformed_limit_keeps_another_from_being_overwritten(case: Case) -> None:
    case.given(with_value(case, b"junk", *SETTERS))
    for setter in SETTERS.values():
        case.body.run(setter(case.keys))
    assert take_jobs(case, 5) == [J1]


@pytest.mark.parametrize("is_on_ring", [False, True])
def test_overwriting_a_malformed_limit_puts_the_lane_on_the_ring_once(case: Case, is_on_ring: bool) -> None:
    case.given(with_value(case, b"junk", ("glimit", RED)))
    if not is_on_ring:
        case.body.delete([case.keys.ring])
    case.body.run(glimit(case.keys, RED, 5))
    assert case.body.dump()[case.keys.ring].value == (RED.encode(),)


@pytest.mark.parametrize("place", [("backlog", "max"), ("backlog", "lane_max"), ("gbacklog", RED)], ids=" ".join)
def test_malformed_backlog_limit_fails_the_enqueue(case: Case, place: tuple[str, str]) -> None:
    key = case.keys.base + place[0].encode()
    case.given(with_value(case, b"junk", place).fields(case.keys.backlog, overrides=b"1"))
    case.assert_names_corrupt_key(genqueue(case.keys, J3, b"x", lane=RED), key)
    case.assert_names_corrupt_key(get_max_backlog(case.keys, [RED]), key)
