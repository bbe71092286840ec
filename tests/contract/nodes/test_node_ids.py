"""`lease_node` and `return_node`: leases on the node ids that keep job ids unique."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol.ids import MAX_ID_TIMESTAMP_MS
from echomq.protocol.keys import NODE_OWNERS_KEY, NODES_KEY
from echomq.protocol.nodes.calls import lease_node, return_node
from echomq.protocol.nodes.records import NodeLeased, NodeNotHeld, NodeReturned, NoNodeAvailable
from tests.support.case import Case
from tests.support.state import HOUR, Seed

MARK = 1_800_000_000_000


def leased(seed: Seed, node: int, owner: bytes, mark: int, *, expires: int) -> Seed:
    seed.member(NODES_KEY, b"%d" % node, expires)
    return seed.fields(NODE_OWNERS_KEY, **{str(node): b"%b %d" % (owner, mark)})


def test_leases_lowest_unused_id(case: Case) -> None:
    seed = leased(leased(case.seed(), 0, b"a", MARK, expires=1), 2, b"c", MARK, expires=1)
    case.given(seed)
    call = lease_node(b"me", node=None, mark_ms=MARK + 5, lease_ms=2 * HOUR)
    case.assert_step(call, NodeLeased(1, 0, MARK + 5), leased(seed, 1, b"me", MARK + 5, expires=2))


@pytest.mark.parametrize(("preferred", "node"), [(0, 1), (2, 3), (3, 3), (1023, 1023), (130, 130)])
def test_search_starts_at_preferred_id(case: Case, preferred: int, node: int) -> None:
    seed = leased(leased(case.seed(), 0, b"a", MARK, expires=1), 2, b"c", MARK, expires=1)
    case.given(seed)
    call = lease_node(b"me", node=None, mark_ms=MARK + 5, lease_ms=2 * HOUR, preferred=preferred)
    case.assert_step(call, NodeLeased(node, 0, MARK + 5), leased(seed, node, b"me", MARK + 5, expires=2))


def test_search_wraps_around(case: Case) -> None:
    seed = case.seed()
    for node in (1022, 1023, 0):
        leased(seed, node, b"a", MARK, expires=1)
    case.given(seed)
    call = lease_node(b"me", node=None, mark_ms=MARK, lease_ms=HOUR, preferred=1022)
    case.assert_step(call, NodeLeased(1, 0, MARK), leased(seed, 1, b"me", MARK, expires=1))


def test_mark_is_bounded_by_id_range(case: Case) -> None:
    with pytest.raises(ValidationError):
        lease_node(b"me", node=None, mark_ms=MAX_ID_TIMESTAMP_MS + 1, lease_ms=HOUR)
    call = lease_node(b"me", node=None, mark_ms=MAX_ID_TIMESTAMP_MS, lease_ms=HOUR)
    case.assert_step(
        call, NodeLeased(0, 0, MAX_ID_TIMESTAMP_MS), leased(case.seed(), 0, b"me", MAX_ID_TIMESTAMP_MS, expires=1)
    )


def test_first_id_is_zero(case: Case) -> None:
    call = lease_node(b"me", node=None, mark_ms=MARK, lease_ms=HOUR)
    case.assert_step(call, NodeLeased(0, 0, MARK), leased(case.seed(), 0, b"me", MARK, expires=1))


def test_renewal_never_lowers_mark(case: Case) -> None:
    seed = leased(case.seed(), 0, b"me", MARK, expires=1)
    case.given(seed)
    call = lease_node(b"me", node=0, mark_ms=MARK + 7, lease_ms=3 * HOUR)
    case.assert_step(call, NodeLeased(0, MARK, MARK + 7), leased(seed, 0, b"me", MARK + 7, expires=3))
    call = lease_node(b"me", node=0, mark_ms=MARK - 9, lease_ms=3 * HOUR)
    case.assert_step(call, NodeLeased(0, MARK + 7, MARK + 7), seed)


def test_owner_can_renew_expired_lease(case: Case) -> None:
    seed = leased(case.seed(), 0, b"me", MARK, expires=-1)
    case.given(seed)
    call = lease_node(b"me", node=0, mark_ms=MARK + 7, lease_ms=HOUR)
    case.assert_step(call, NodeLeased(0, MARK, MARK + 7), leased(seed, 0, b"me", MARK + 7, expires=1))


def test_displaced_owner_gets_new_id(case: Case) -> None:
    seed = leased(case.seed(), 0, b"other", MARK, expires=1)
    case.given(seed)
    call = lease_node(b"me", node=0, mark_ms=MARK + 5, lease_ms=HOUR)
    case.assert_step(call, NodeLeased(1, 0, MARK + 5), leased(seed, 1, b"me", MARK + 5, expires=1))


def all_leased(case: Case, expired: int | None) -> Seed:
    seed = case.seed()
    for node in range(1024):
        leased(seed, node, b"o%d" % node, MARK + node, expires=-1 if node == expired else 4 + node % 7)
    return seed


def test_reused_id_starts_after_old_mark(case: Case) -> None:
    seed = all_leased(case, 513)
    case.given(seed)
    call = lease_node(b"me", node=None, mark_ms=MARK + 10 * HOUR, lease_ms=HOUR)
    verdict = NodeLeased(513, MARK + 513, MARK + 10 * HOUR)
    case.assert_step(call, verdict, leased(seed, 513, b"me", MARK + 10 * HOUR, expires=1))


def test_requested_mark_is_raised_past_old_mark(case: Case) -> None:
    seed = all_leased(case, 513)
    case.given(seed)
    call = lease_node(b"me", node=None, mark_ms=5, lease_ms=HOUR)
    verdict = NodeLeased(513, MARK + 513, MARK + 513 + HOUR)
    case.assert_step(call, verdict, leased(seed, 513, b"me", MARK + 513 + HOUR, expires=1))


@pytest.mark.parametrize(("preferred", "node"), [(0, 7), (8, 513), (514, 7)])
def test_preferred_id_decides_among_expired_leases(case: Case, preferred: int, node: int) -> None:
    seed = leased(all_leased(case, 513), 7, b"oldest", MARK + 7, expires=-5)
    case.given(seed)
    call = lease_node(b"me", node=None, mark_ms=MARK + 10 * HOUR, lease_ms=HOUR, preferred=preferred)
    verdict = NodeLeased(node, MARK + node, MARK + 10 * HOUR)
    case.assert_step(call, verdict, leased(seed, node, b"me", MARK + 10 * HOUR, expires=1))


def test_exhaustion_reports_time_until_first_expiry(case: Case) -> None:
    case.given(all_leased(case, None))
    case.assert_no_change(lease_node(b"me", node=None, mark_ms=MARK, lease_ms=HOUR), NoNodeAvailable(4))
    case.assert_no_change(lease_node(b"me", node=7, mark_ms=MARK, lease_ms=HOUR), NoNodeAvailable(4))


def test_return_ends_lease_and_lowers_mark(case: Case) -> None:
    seed = leased(case.seed(), 3, b"me", MARK, expires=5)
    case.given(seed)
    call = return_node(b"me", 3, last_ms=MARK - 50)
    case.assert_step(call, NodeReturned(), leased(seed, 3, b"me", MARK - 50, expires=0))


def test_only_owner_can_return_id(case: Case) -> None:
    case.given(leased(case.seed(), 3, b"other", MARK, expires=5))
    case.assert_no_change(return_node(b"me", 3, last_ms=1), NodeNotHeld())
    case.assert_no_change(return_node(b"me", 4, last_ms=1), NodeNotHeld())
    case.assert_no_change(return_node(b"oth", 3, last_ms=1), NodeNotHeld())


def test_raw_replies(case: Case) -> None:
    call = lease_node(b"me", node=None, mark_ms=MARK, lease_ms=HOUR)
    assert case.body.reply(call) == [b"leased", b"0", b"0", b"%d" % MARK]
    case.assert_reply(return_node(b"me", 0, last_ms=MARK), [b"returned"])
    case.assert_reply(return_node(b"you", 0, last_ms=MARK), [b"not_held"])


@pytest.mark.parametrize("node", [-1, 1024])
def test_rejects_node_id_out_of_range(case: Case, node: int) -> None:
    with pytest.raises(ValidationError):
        lease_node(b"me", node=node, mark_ms=MARK, lease_ms=HOUR)
    with pytest.raises(ValidationError):
        return_node(b"me", node, last_ms=MARK)
