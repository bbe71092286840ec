"""Sets of markers, named rate limits and elections."""

from echomq.protocol.limits.records import RateLimit
from echomq.protocol.outbox.calls import finish_relay
from echomq.protocol.shared.calls import add_markers, campaign, get_election, get_markers, reserve_token
from echomq.protocol.shared.records import Election
from tests.support.case import Case

HOUR = 3_600_000


def test_keeps_only_the_newest_markers(case: Case) -> None:
    assert [case.body.run(add_markers(None, "seen", batch, keep=3)) for batch in (["a", "b"], ["b", "c", "d"])] == [
        2,
        2,
    ]
    assert case.body.run(get_markers(None, "seen", ["a", "b", "c", "d", "e"])).keys() == {"b", "c", "d"}
    assert case.body.run(get_markers("shop", "seen", ["b"])) == {}


def test_permit_is_only_taken_if_it_is_due_in_time(case: Case) -> None:
    def reserve(max_wait_ms: int) -> int:
        return round(case.body.run(reserve_token(None, "api", RateLimit(1, HOUR), max_wait_ms=max_wait_ms)) / HOUR)

    assert [reserve(0), reserve(0), reserve(HOUR), reserve(HOUR), reserve(9 * HOUR), reserve(0)] == [0, 1, 1, 2, 2, 3]


def test_alternating_rates_add_no_permits(case: Case) -> None:
    rates = [RateLimit(1, HOUR, burst=2), RateLimit(1, 2 * HOUR, burst=9)] * 3
    waits = [case.body.run(reserve_token(None, "api", rate, max_wait_ms=9 * HOUR)) for rate in rates]
    assert [round(wait_ms / HOUR) for wait_ms in waits] == [0, 0, 1, 4, 3, 8]


def test_empty_bucket_fills_at_a_raised_rate(case: Case) -> None:
    case.body.run(reserve_token(None, "api", RateLimit(1, 24 * HOUR), max_wait_ms=0))
    raised = reserve_token(None, "api", RateLimit(2, HOUR), max_wait_ms=0)
    assert 0 < case.body.run(raised) <= HOUR / 2
    case.body.advance(1)
    assert case.body.run(raised) == 0


def test_leader_is_only_replaced_by_a_higher_rank_or_after_its_term(case: Case) -> None:
    def stand(candidate: str, rank: int, ttl_ms: int = HOUR) -> Election:
        return case.body.run(campaign(None, "boss", candidate, ttl_ms=ttl_ms, rank=rank))

    assert [stand("a", 1), stand("a", 1), stand("b", 1)] == [Election("a", is_new=True), Election("a"), Election("a")]
    assert [stand("b", 9, ttl_ms=0), stand("b", 2)] == [Election("a"), Election("b", is_new=True)]
    assert stand("b", 2, ttl_ms=0) == Election(None)
    assert case.body.run(get_election(None, "boss")) == Election(None, rank=2)
    assert stand("a", 0) == Election("a", is_new=True)


def test_only_a_sitting_leader_replaces_the_state(case: Case) -> None:
    def store(candidate: str, rank: int, state: bytes) -> bytes:
        case.body.run(campaign(None, "boss", candidate, ttl_ms=HOUR, rank=rank, state=state))
        return case.body.run(get_election(None, "boss")).state

    assert [store("a", 1, b"1"), store("a", 1, b"2")] == [b"", b"2"]
    assert [store("b", 2, b"3"), store("a", 1, b"4"), store("b", 2, b"5")] == [b"2", b"2", b"5"]


def test_relay_markers_do_not_pile_up_in_a_queue_without_workers(case: Case) -> None:
    old, new = case.keys.relay_marker("old"), case.keys.relay_marker("new")
    case.given(case.seed().string(old, b"").string(new, b"").expires(old, -1))
    case.body.run(finish_relay(case.keys, ["new"], caller_ms=10**13))
    assert case.body.dump().keys() & {old, new} == {new}


def test_relay_deletes_nothing_that_has_only_expired_on_the_clock_of_the_server(case: Case) -> None:
    marker = case.keys.relay_marker("old")
    case.given(case.seed().string(marker, b"").expires(marker, -1))
    case.body.run(finish_relay(case.keys, ["new"], caller_ms=1))
    assert marker in case.body.dump()
