"""The id of a claim, which tells two claims apart when a failover has given them the same number."""

import json

import pytest

from echomq.errors import ServerError
from echomq.protocol import Completed, Completion, Stale, Taken
from echomq.protocol.ack.calls import complete, complete_recorded
from echomq.protocol.ack.records import Retention
from echomq.protocol.call import Call, encode_args
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.claim.calls import claim, take
from echomq.protocol.enqueue.calls import enqueue, genqueue
from echomq.protocol.jobs.calls import cancel
from echomq.protocol.records import Token
from tests.contract.samples import SAMPLES, Sample
from tests.support.case import Case, with_args
from tests.support.jobs import J1, RED
from tests.support.state import HOUR, Entry

RETENTION = Retention(receipt_ttl_ms=HOUR, max_jobs=10, max_bytes=1000, max_age_ms=HOUR)
FENCED = sorted(each.name for each in TRANSITIONS if "token" in (*each.args, *each.more_args))


def take_one(case: Case, claim_id: str, *, prefetch: bool = False) -> Token:
    taken = case.body.run(take(case.keys, lease_ms=HOUR, size=1, prefetch=prefetch, claim_id=claim_id))
    assert isinstance(taken, Taken)
    return taken.jobs[0].token


def complete_as_worker(case: Case, token: Token) -> Call[object]:
    return complete_recorded(case.keys, [Completion(J1, token)], b"", RETENTION)


@pytest.mark.parametrize("prefetch", [False, True])
@pytest.mark.parametrize("lane", [None, RED])
def test_undone_claim_cannot_complete_the_next_one(case: Case, lane: str | None, prefetch: bool) -> None:
    tokens = []
    for claim_id in ("undone", "current"):
        case.body.flush()
        case.body.run(enqueue(case.keys, J1, b"x") if lane is None else genqueue(case.keys, J1, b"x", lane=lane))
        tokens.append(take_one(case, claim_id, prefetch=prefetch))
    assert tokens == [1, 1]
    case.assert_no_change(complete_as_worker(case, tokens[0]), (Stale(J1),))
    assert case.body.run(complete_as_worker(case, tokens[1])) == (Completed(J1),)


def test_undone_claim_cannot_complete_a_claim_of_the_base_protocol(case: Case) -> None:
    case.body.run(enqueue(case.keys, J1, b"x"))
    case.body.run(claim(case.keys, lease_ms=HOUR))
    case.assert_no_change(complete_as_worker(case, Token(1, "undone")), (Stale(J1),))


def test_id_of_an_earlier_claim_does_not_replace_its_number(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1, claim=b"first"))  # The base protocol has claimed it since.
    case.assert_no_change(complete_as_worker(case, Token(1, "first")), (Stale(J1),))


def test_token_without_an_id_is_checked_by_its_number(case: Case) -> None:
    case.body.run(enqueue(case.keys, J1, b"x"))
    take_one(case, "current")
    case.assert_no_change(complete(case.keys, J1, Token(2)), Stale(J1))
    assert case.body.run(complete(case.keys, J1, Token(1))) == Completed(J1)


def test_cancellation_names_the_claim(case: Case) -> None:
    case.body.run(enqueue(case.keys, J1, b"x"))
    take_one(case, "current")
    case.body.subscribe()
    case.body.run(cancel(case.keys, J1, reason="r"))
    [(_, message)] = case.body.published()
    assert json.loads(message)["claim"] == "current"


def test_long_id_is_rejected(case: Case) -> None:
    case.body.run(enqueue(case.keys, J1, b"x"))
    case.assert_raises(take(case.keys, lease_ms=HOUR, size=1, claim_id="c" * 17), ServerError, match="claim_id")


def load_claimed(case: Case, sample: Sample) -> Call[object]:
    """Load a sample whose jobs were all claimed with the id `current`."""
    seed, call = sample.build(case)
    state = seed.state()
    for key, entry in state.items():
        if isinstance(entry.value, dict) and b":job:" in key and b"state" in entry.value:
            state[key] = Entry("hash", {**entry.value, b"claim": b"current"})
    case.body.flush()
    case.body.load(state)
    return call


def with_claim_id(call: Call[object], claim_id: bytes) -> Call[object]:
    fixed, groups = call.transition.name_args(encode_args(call.args))
    named = [pair for each in (fixed, *groups) for pair in each.items()]
    return with_args(call, *(value + b":" + claim_id if name == "token" else value for name, value in named))


def has_token(call: Call[object]) -> bool:
    fixed, groups = call.transition.name_args(call.args)
    return any("token" in each for each in (fixed, *groups))


@pytest.mark.parametrize("name", FENCED)
def test_every_fenced_transition_checks_the_id(case: Case, name: str) -> None:
    calls = {sample: sample.build(case)[1] for sample in SAMPLES}
    samples = [sample for sample, call in calls.items() if call.transition.name == name and has_token(call)]
    assert samples
    for sample in samples:
        call = load_claimed(case, sample)
        before = case.body.dump()
        case.body.reply(with_claim_id(call, b"undone"))
        assert case.body.dump() == before, sample

        case.body.run(load_claimed(case, sample))
        after = case.body.dump()
        case.body.run(with_claim_id(load_claimed(case, sample), b"current"))
        assert case.body.dump() == after, sample
