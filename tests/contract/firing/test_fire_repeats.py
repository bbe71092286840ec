"""fire_repeats: what other speakers registered by protocol 4.18.5, with the remedy of W35 (docs/wire.md, Schedules)."""

import pytest

from echomq.errors import IdNamespaceError, ValidationError
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.records import RepeatsFired
from echomq.protocol.transitions.firing import fire_repeats
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2, J3, J4
from tests.support.state import HOUR, make_job_id


def fire(case: Case, *jobs: JobId) -> Call[RepeatsFired]:
    return fire_repeats(case.keys, jobs)


def test_w35_what_is_due_by_the_servers_clock_is_inserted_and_keeps_its_phase(case: Case) -> None:
    seed = case.seed().repeat("a", due=-9, every_ms=4 * HOUR, template=b"x").repeat("b", due=0).repeat("c", due=1)
    case.given(seed)
    after = seed.copy().pending(J1, payload=b"x").pending(J2).repeat("a", due=3, every_ms=4 * HOUR, template=b"x")
    answer = RepeatsFired(((b"a", J1), (b"b", J2)), more=False)
    case.assert_step(fire(case, J1, J2, J3), answer, after.repeat("b", due=1).wake_tokens(2))
    case.assert_no_change(fire(case, J1, J2, J3), RepeatsFired((), more=False))


def test_with_too_few_ids_the_rest_stays_due(case: Case) -> None:
    seed = case.seed().repeat("a", due=-2).repeat("b", due=-1)
    case.given(seed)
    after = seed.copy().pending(J1).repeat("a", due=1).wake_tokens(1)
    case.assert_step(fire(case, J1), RepeatsFired(((b"a", J1),), more=True), after)
    case.assert_no_change(fire(case, J1), RepeatsFired((), more=True))


def test_an_id_that_is_a_jobs_is_passed_over(case: Case) -> None:
    seed = case.seed().repeat("a", due=-1).repeat("b", due=0).active(J1, 1, expires=4).corrupt_row(J2)
    case.given(seed)
    after = seed.copy().pending(J3).pending(J4).repeat("a", due=1).repeat("b", due=1).wake_tokens(2)
    case.assert_step(fire(case, J1, J2, J3, J3, J4), RepeatsFired(((b"a", J3), (b"b", J4)), more=False), after)


def test_a_name_without_a_record_is_dropped(case: Case) -> None:
    case.given(case.seed().member(case.keys.repeat, b"gone", -1).repeat("a", due=5))
    case.assert_step(fire(case, J1), RepeatsFired((), more=False), case.seed().repeat("a", due=5))


def test_w35_what_cannot_be_fired_is_named_and_left_as_it_is(case: Case) -> None:
    seed = case.seed().repeat("a", due=-9, every_ms=b"often").repeat("b", due=-9, every_ms=0)
    seed.repeat("c", due=-9).without(case.keys.repeatable(b"c"), b"template")
    seed.repeat("d", due=-9).without(case.keys.repeatable(b"d"), b"every_ms")
    seed.member(case.keys.repeat, b"e", -9).string(case.keys.repeatable(b"e"), b"x").repeat("f", due=-1)
    case.given(seed)
    after = seed.copy().pending(J1).repeat("f", due=1).wake_tokens(1)
    case.assert_step(fire(case, J1), RepeatsFired(((b"f", J1),), False, (b"a", b"b", b"c", b"d", b"e")), after)
    case.assert_no_change(fire(case, J2), RepeatsFired((), False, (b"a", b"b", b"c", b"d", b"e")))


def test_case_89_a_call_looks_at_a_bounded_slice(case: Case) -> None:
    seed = case.seed()
    for number in range(250):
        seed.repeat(f"n{number:03}", due=-9, every_ms=b"often" if number % 2 else HOUR)
    case.given(seed)
    answer = case.body.run(fire(case, *[make_job_id(number) for number in range(1, 11)]))
    assert len(answer.occurrences) == 10
    assert answer.more
    answer = case.body.run(fire(case, *[make_job_id(number) for number in range(11, 1011)]))
    assert len(answer.occurrences) == 115
    assert len(answer.corrupt) == 125
    assert not answer.more


def test_those_that_cannot_be_fired_are_not_asked_for_without_an_end(case: Case) -> None:
    seed = case.seed()
    for number in range(150):
        seed.repeat(f"n{number:03}", due=-9, every_ms=b"often")
    case.given(seed)
    answer = case.body.run(fire(case, J1))
    assert len(answer.corrupt) == 101
    assert not answer.more


def test_what_is_refused_changes_nothing(case: Case) -> None:
    case.given(case.seed().repeat("a", due=-1))
    case.assert_raises(with_args(fire(case, J1, J2), J1, b"ORD" + J2[3:]), IdNamespaceError)
    case.given(case.seed().repeat("a", due=-1).string(case.keys.pending, b"x"))
    case.assert_wrong_type(fire(case, J1))
    with pytest.raises(ValidationError):
        fire_repeats(case.keys, [])
