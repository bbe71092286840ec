"""`fire_repeats`: fire repeatable jobs registered by base protocol clients."""

import pytest

from echomq.errors import ServerError, ValidationError
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.schedules.calls import fire_repeats
from echomq.protocol.schedules.records import RepeatsFired
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2, J3, J4
from tests.support.state import HOUR, make_job_id


def fire(case: Case, *jobs: JobId) -> Call[RepeatsFired]:
    return fire_repeats(case.keys, jobs)


def test_fires_due_entries_and_keeps_phase(case: Case) -> None:
    seed = case.seed().repeat("a", due=-9, every_ms=4 * HOUR, template=b"x").repeat("b", due=0).repeat("c", due=1)
    case.given(seed)
    after = seed.copy().pending(J1, payload=b"x").pending(J2).repeat("a", due=3, every_ms=4 * HOUR, template=b"x")
    verdict = RepeatsFired(((b"a", J1), (b"b", J2)), more=False)
    case.assert_step(fire(case, J1, J2, J3), verdict, after.repeat("b", due=1).queued_wakeups(2))
    case.assert_no_change(fire(case, J1, J2, J3), RepeatsFired((), more=False))


def test_remainder_stays_due_when_ids_run_out(case: Case) -> None:
    seed = case.seed().repeat("a", due=-2).repeat("b", due=-1)
    case.given(seed)
    after = seed.copy().pending(J1).repeat("a", due=1).queued_wakeups(1)
    case.assert_step(fire(case, J1), RepeatsFired(((b"a", J1),), more=True), after)
    case.assert_no_change(fire(case, J1), RepeatsFired((), more=True))


def test_skips_ids_already_in_use(case: Case) -> None:
    seed = case.seed().repeat("a", due=-1).repeat("b", due=0).active(J1, 1, expires=4).corrupt_row(J2)
    case.given(seed)
    after = seed.copy().pending(J3).pending(J4).repeat("a", due=1).repeat("b", due=1).queued_wakeups(2)
    case.assert_step(fire(case, J1, J2, J3, J3, J4), RepeatsFired(((b"a", J3), (b"b", J4)), more=False), after)


def test_drops_entry_without_record(case: Case) -> None:
    case.given(case.seed().member(case.keys.repeat, b"gone", -1).repeat("a", due=5))
    case.assert_step(fire(case, J1), RepeatsFired((), more=False), case.seed().repeat("a", due=5))


def test_invalid_entries_are_reported_and_kept(case: Case) -> None:
    seed = case.seed().repeat("a", due=-9, every_ms=b"often").repeat("b", due=-9, every_ms=0)
    seed.repeat("c", due=-9).without(case.keys.repeatable(b"c"), b"template")
    seed.repeat("d", due=-9).without(case.keys.repeatable(b"d"), b"every_ms")
    seed.member(case.keys.repeat, b"e", -9).string(case.keys.repeatable(b"e"), b"x").repeat("f", due=-1)
    case.given(seed)
    after = seed.copy().pending(J1).repeat("f", due=1).queued_wakeups(1)
    case.assert_step(fire(case, J1), RepeatsFired(((b"f", J1),), False, (b"a", b"b", b"c", b"d", b"e")), after)
    case.assert_no_change(fire(case, J2), RepeatsFired((), False, (b"a", b"b", b"c", b"d", b"e")))


def test_work_per_call_is_bounded(case: Case) -> None:
    seed = case.seed()
    for number in range(250):
        seed.repeat(f"n{number:03}", due=-9, every_ms=b"often" if number % 2 else HOUR)
    case.given(seed)
    verdict = case.body.run(fire(case, *[make_job_id(number) for number in range(1, 11)]))
    assert len(verdict.occurrences) == 10
    assert verdict.more
    verdict = case.body.run(fire(case, *[make_job_id(number) for number in range(11, 1011)]))
    assert len(verdict.occurrences) == 115
    assert len(verdict.corrupt) == 125
    assert not verdict.more


def test_invalid_entries_alone_do_not_report_more(case: Case) -> None:
    seed = case.seed()
    for number in range(150):
        seed.repeat(f"n{number:03}", due=-9, every_ms=b"often")
    case.given(seed)
    verdict = case.body.run(fire(case, J1))
    assert len(verdict.corrupt) == 101
    assert not verdict.more


def test_rejected_call_changes_nothing(case: Case) -> None:
    case.given(case.seed().repeat("a", due=-1))
    case.assert_raises(with_args(fire(case, J1, J2), J1, b"ORD" + J2.encode()[3:]), ServerError, match="EMQKIND")
    case.given(case.seed().repeat("a", due=-1).string(case.keys.pending, b"x"))
    case.assert_wrong_type(fire(case, J1))
    with pytest.raises(ValidationError):
        fire_repeats(case.keys, [])
