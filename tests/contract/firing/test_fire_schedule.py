"""fire_schedule: docs/wire.md, Schedules."""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from echomq.errors import IdNamespaceError, ServerError, ValidationError
from echomq.protocol.call import Call, ErrorReply
from echomq.protocol.ids import JobId
from echomq.protocol.records import (
    Occurrence,
    OccurrenceOutcome,
    ScheduleEarly,
    ScheduleFired,
    ScheduleGone,
    ScheduleMoved,
)
from echomq.protocol.timing import FiringPlan
from echomq.protocol.transitions.firing import fire_schedule
from echomq.protocol.transitions.schedules import register_schedule, remove_schedule
from tests.contract.schedules.test_register_schedule import hourly
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, J5, J6, RED
from tests.support.state import HOUR, NEVER, Seed

ENQUEUED, DUPLICATE, OVERLAP, DEAD = OccurrenceOutcome
red = RED.encode()
Fired = ScheduleFired | ScheduleMoved | ScheduleEarly | ScheduleGone


def period(case: Case, due: int, *jobs: JobId) -> Call[Fired]:
    return fire_schedule(case.keys, "s", due_ms=case.body.at_ms(due), jobs=jobs)


def text(case: Case, due: int, jobs: Sequence[JobId], ticks: Sequence[int], tick: int, dropped: int = 0) -> Call[Fired]:
    made = FiringPlan(tuple(case.body.at_ms(one) for one in ticks), dropped, case.body.at_ms(tick))
    return fire_schedule(case.keys, "s", due_ms=case.body.at_ms(due), jobs=jobs, plan=made)


def fired(case: Case, seed: Seed, jobs: Sequence[tuple[JobId, int]], due: int, **fields: bytes | int) -> Seed:
    """The seed, with these occurrences inserted and the schedule moved on."""
    after = seed.copy()
    record = after.hashes[case.keys.schedule_record("s")]
    more = {name: record[name.encode()] for name in ("group", "max_attempts") if name.encode() in record}
    for job, tick in jobs:
        after.pending(job, payload=record[b"template"], schedule=b"s", tick=tick, **more)
    fires = int(record.get(b"fires", b"0")) + len(jobs)
    last: dict[str, bytes | int] = (
        {"fires": fires, "last_id": jobs[-1][0], "last_tick": jobs[-1][1], "last_at": 0} if jobs else {}
    )
    return after.schedule("s", due=due, **last, **fields)


# --- periods ----------------------------------------------------------------------------------------------------------


def test_a_tick_is_inserted_and_the_next_one_is_a_period_later(case: Case) -> None:
    seed = case.seed().schedule("s", due=0, every_ms=4 * HOUR)
    case.given(seed)
    answer = ScheduleFired("s", (Occurrence(J1, 0),), 0, 4)
    case.assert_step(period(case, 0, J1), answer, fired(case, seed, [(J1, 0)], 4).wake_tokens(1))


def test_w35_the_phase_is_kept_however_late_it_is(case: Case) -> None:
    seed = case.seed().schedule("s", due=-3, every_ms=4 * HOUR, phase_ms=1)
    case.given(seed)
    answer = ScheduleFired("s", (Occurrence(J1, -3),), 0, 1)
    case.assert_step(period(case, -3, J1), answer, fired(case, seed, [(J1, -3)], 1).wake_tokens(1))


def test_w35_of_all_who_saw_the_same_tick_one_fires_it(case: Case) -> None:
    seed = case.seed().schedule("s", due=0, every_ms=4 * HOUR)
    case.given(seed)
    call = period(case, 0, J1)
    case.body.run(call)
    case.assert_no_change(period(case, 0, J2), ScheduleMoved("s"))
    case.assert_no_change(call, ScheduleMoved("s"))


def test_case_61_by_default_the_last_missed_tick_runs_once(case: Case) -> None:
    seed = case.seed().schedule("s", due=-9, every_ms=2 * HOUR)
    case.given(seed)
    answer = ScheduleFired("s", (Occurrence(J1, -1),), 4, 1)
    case.assert_step(period(case, -9, J1, J2), answer, fired(case, seed, [(J1, -1)], 1, dropped=4).wake_tokens(1))


def test_missed_ticks_are_skipped_when_the_last_one_is_too_old(case: Case) -> None:
    seed = case.seed().schedule("s", due=-9, every_ms=4 * HOUR, missed=b"skip", grace_ms=HOUR // 2, dropped=5)
    case.given(seed)
    answer = ScheduleFired("s", (), 3, 3)
    case.assert_step(period(case, -9, J1), answer, fired(case, seed, [], 3, dropped=8))


def test_a_tick_within_its_grace_is_not_skipped(case: Case) -> None:
    seed = case.seed().schedule("s", due=-9, every_ms=4 * HOUR, missed=b"skip", grace_ms=3 * HOUR // 2)
    case.given(seed)
    answer = ScheduleFired("s", (Occurrence(J1, -1),), 2, 3)
    case.assert_step(period(case, -9, J1), answer, fired(case, seed, [(J1, -1)], 3, dropped=2).wake_tokens(1))


def test_all_missed_ticks_are_made_up_for_up_to_the_bound(case: Case) -> None:
    seed = case.seed().schedule("s", due=-9, every_ms=2 * HOUR, missed=b"all", most=3)
    case.given(seed)
    made = [(J1, -5), (J2, -3), (J3, -1)]
    answer = ScheduleFired("s", tuple(Occurrence(job, tick) for job, tick in made), 2, 1)
    case.assert_step(period(case, -9, J1, J2, J3, J4), answer, fired(case, seed, made, 1, dropped=2).wake_tokens(3))


def test_with_too_few_ids_the_rest_stays_due(case: Case) -> None:
    seed = case.seed().schedule("s", due=-9, every_ms=2 * HOUR, missed=b"all", most=3)
    case.given(seed)
    answer = ScheduleFired("s", (Occurrence(J1, -5),), 2, -3)
    after = fired(case, seed, [(J1, -5)], -3, dropped=2).wake_tokens(1)
    case.assert_step(period(case, -9, J1), answer, after)
    answer = ScheduleFired("s", (Occurrence(J2, -3), Occurrence(J3, -1)), 0, 1)
    case.assert_step(period(case, -3, J2, J3), answer, fired(case, after, [(J2, -3), (J3, -1)], 1))


def test_without_ids_nothing_is_inserted_and_what_is_too_old_is_dropped(case: Case) -> None:
    seed = case.seed().schedule("s", due=-9, every_ms=2 * HOUR)
    case.given(seed)
    case.assert_step(period(case, -9), ScheduleFired("s", (), 4, -1), fired(case, seed, [], -1, dropped=4))


def test_an_outage_of_years_costs_no_more_than_one_of_a_minute(case: Case) -> None:
    case.given(case.seed().schedule("s", due=-20_000, every_ms=1))
    answer = case.body.run_exact(period(case, -20_000, J1))
    assert isinstance(answer, ScheduleFired)
    assert answer.dropped >= 20_000 * HOUR


# --- cron texts -------------------------------------------------------------------------------------------------------


def test_the_ticks_of_a_text_are_the_callers(case: Case) -> None:
    seed = case.seed().cron("s", due=-5)
    case.given(seed)
    made = [(J1, -5), (J2, -2)]
    answer = ScheduleFired("s", tuple(Occurrence(job, tick) for job, tick in made), 3, 7)
    call = text(case, -5, [J1, J2], [-5, -2], 7, 3)
    case.assert_step(call, answer, fired(case, seed, made, 7, dropped=3).wake_tokens(2))
    case.assert_no_change(call, ScheduleMoved("s"))


def test_a_text_whose_ticks_are_all_skipped_goes_on(case: Case) -> None:
    seed = case.seed().cron("s", due=-5)
    case.given(seed)
    case.assert_step(text(case, -5, [], [], 7, 3), ScheduleFired("s", (), 3, 7), fired(case, seed, [], 7, dropped=3))


def test_a_tick_that_is_to_come_is_not_fired(case: Case) -> None:
    case.given(case.seed().cron("s", due=-5))
    case.assert_no_change(text(case, -5, [J1, J2], [-5, 1], 7), ScheduleEarly("s", 0))
    case.given(case.seed().cron("s", due=2))
    case.assert_no_change(text(case, 2, [J1], [2], 7), ScheduleEarly("s", 0))
    case.given(case.seed().schedule("s", due=2))
    case.assert_no_change(period(case, 2, J1), ScheduleEarly("s", 0))


@pytest.mark.parametrize(
    ("ticks", "tick"), [([-5, -5], 7), ([-4, -5], 7), ([-6, -5], 7), ([-5, -4], -4), ([-5], -5), ([], -5)], ids=str
)
def test_instants_that_do_not_go_forward_are_refused(case: Case, ticks: list[int], tick: int) -> None:
    case.given(case.seed().cron("s", due=-5))
    case.assert_error_code(text(case, -5, [J1, J2][: len(ticks)], ticks, tick), "ERR")


def test_a_period_takes_no_instants_and_a_text_needs_them(case: Case) -> None:
    case.given(case.seed().schedule("s", due=-5))
    case.assert_error_code(text(case, -5, [J1], [-5], 7), "ERR")
    if case.body.name != "model":  # nobody but a handle calls the model
        case.given(case.seed().cron("s", due=-5))
        case.assert_error_code(period(case, -5, J1), "ERR")


# --- who saw something else -------------------------------------------------------------------------------------------


def test_one_that_was_changed_since_is_left_alone(case: Case) -> None:
    for seed in (
        case.seed().schedule("s", due=-1),
        case.seed().schedule("s", due=3),
        case.seed().schedule("s", due=NEVER, paused=b"1"),
        case.seed().schedule("s", due=None),
    ):
        case.given(seed)
        case.assert_no_change(period(case, -2, J1), ScheduleMoved("s"))


def test_w35_one_that_was_removed_and_registered_again_is_another(case: Case) -> None:
    case.given(case.seed().schedule("s", due=-1))
    case.body.run(remove_schedule(case.keys, "s"))
    case.assert_no_change(period(case, -1, J1), ScheduleGone("s"))
    case.body.run(register_schedule(case.keys, hourly))
    case.assert_no_change(period(case, -1, J1), ScheduleMoved("s"))


def test_a_place_without_a_record_is_dropped(case: Case) -> None:
    case.given(case.seed().member(case.keys.schedules, b"s", -1))
    case.assert_step(period(case, -1, J1), ScheduleGone("s"), case.seed())


# --- into lanes -------------------------------------------------------------------------------------------------------


def test_occurrences_go_into_the_lane_with_their_cap(case: Case) -> None:
    seed = case.seed().schedule("s", due=-1, group=red, max_attempts=3, missed=b"all")
    case.given(seed)
    made = [(J1, -1), (J2, 0)]
    answer = ScheduleFired("s", tuple(Occurrence(job, tick) for job, tick in made), 0, 1)
    case.assert_step(period(case, -1, J1, J2), answer, fired(case, seed, made, 1).wake_tokens(1, 1))


def test_a_lane_at_its_limit_wakes_nobody(case: Case) -> None:
    seed = case.seed().schedule("s", due=0, group=red).in_flight(RED, 2).limit(RED, 2)
    case.given(seed)
    case.assert_step(
        period(case, 0, J1), ScheduleFired("s", (Occurrence(J1, 0),), 0, 1), fired(case, seed, [(J1, 0)], 1)
    )


def test_rule_3_a_damaged_lane_sends_the_job_to_dead_and_the_schedule_goes_on(case: Case) -> None:
    seed = case.seed().schedule("s", due=0, group=red).string(case.keys.lane(RED), b"another program's")
    case.given(seed)
    answer = ScheduleFired("s", (Occurrence(J1, 0, DEAD),), 0, 1)
    after = fired(case, seed, [], 1).dead(J1, schedule=b"s", tick=0, group=red, died_at=0)
    after.schedule("s", due=1, fires=1, last_id=J1, last_tick=0, last_at=0)
    trouble = b"WRONGTYPE the key %b holds a value of another type" % case.keys.lane(RED)
    case.assert_step(period(case, 0, J1), answer, after.row(J1, last_error=trouble))


# --- case 53: whatever becomes of an occurrence, the schedule goes on -------------------------------------------------


def test_case_53_an_id_that_is_a_jobs_gets_no_second_one_and_the_schedule_goes_on(case: Case) -> None:
    seed = case.seed().schedule("s", due=-1, missed=b"all").active(J1, 2, expires=4)
    case.given(seed)
    told = (Occurrence(J1, -1, DUPLICATE), Occurrence(J2, 0), Occurrence(J2, 1, DUPLICATE))
    case.assert_step(
        period(case, -1, J1, J2),
        ScheduleFired("s", told[:2], 0, 1),
        fired(case, seed, [(J2, 0)], 1, dropped=1).wake_tokens(1),
    )
    case.body.advance(1)
    case.body.delete([case.keys.wake])
    after = fired(case, seed, [(J2, 0)], 2, dropped=2)
    case.assert_step(period(case, 1, J2), ScheduleFired("s", told[2:], 0, 2), after)


def test_a_broken_row_is_no_place_for_an_occurrence(case: Case) -> None:
    seed = case.seed().schedule("s", due=0).corrupt_row(J1)
    case.given(seed)
    answer = ScheduleFired("s", (Occurrence(J1, 0, DUPLICATE),), 0, 1)
    case.assert_step(period(case, 0, J1), answer, fired(case, seed, [], 1, dropped=1))


def test_an_id_twice_in_one_call_is_a_duplicate_the_second_time(case: Case) -> None:
    seed = case.seed().schedule("s", due=-1, missed=b"all")
    case.given(seed)
    answer = ScheduleFired("s", (Occurrence(J1, -1), Occurrence(J1, 0, DUPLICATE)), 0, 1)
    case.assert_step(period(case, -1, J1, J1), answer, fired(case, seed, [(J1, -1)], 1, dropped=1).wake_tokens(1))


def test_case_53_an_occurrence_waits_for_nobody_when_the_last_one_runs_still(case: Case) -> None:
    """Each second, a handler of three: the ticks in between get none, and the series is alive."""
    for last in (case.seed().active(J1, 1, expires=5), case.seed().pending(J1), case.seed().scheduled(J1, 1, due=5)):
        seed = last.schedule("s", due=0, overlap=b"skip", last_id=J1, fires=1)
        case.given(seed)
        answer = ScheduleFired("s", (Occurrence(J2, 0, OVERLAP),), 0, 1)
        case.assert_step(period(case, 0, J2), answer, fired(case, seed, [], 1, dropped=1))


def test_the_next_occurrence_comes_when_the_last_one_has_ended(case: Case) -> None:
    for last in (case.seed(), case.seed().dead(J1, 3), case.seed().fields(case.keys.job(J1), lock=b"1")):
        seed = last.schedule("s", due=0, overlap=b"skip", last_id=J1, fires=1)
        case.given(seed)
        answer = ScheduleFired("s", (Occurrence(J2, 0),), 0, 1)
        case.assert_step(period(case, 0, J2), answer, fired(case, seed, [(J2, 0)], 1).wake_tokens(1))


def test_of_missed_ticks_one_is_made_up_for_when_they_would_overlap(case: Case) -> None:
    seed = case.seed().schedule("s", due=-2, overlap=b"skip", missed=b"all")
    case.given(seed)
    told = (Occurrence(J1, -2), Occurrence(J2, -1, OVERLAP), Occurrence(J3, 0, OVERLAP))
    after = fired(case, seed, [(J1, -2)], 1, dropped=2).wake_tokens(1)
    case.assert_step(period(case, -2, J1, J2, J3), ScheduleFired("s", told, 0, 1), after)


def test_w04_a_skeleton_is_replaced(case: Case) -> None:
    seed = case.seed().schedule("s", due=0)
    case.given(seed.copy().fields(case.keys.job(J1), lock=b"1"))
    answer = ScheduleFired("s", (Occurrence(J1, 0),), 0, 1)
    case.assert_step(period(case, 0, J1), answer, fired(case, seed, [(J1, 0)], 1).wake_tokens(1))


# --- what is refused --------------------------------------------------------------------------------------------------


def test_an_id_of_another_kind_refuses_the_whole_call(case: Case) -> None:
    case.given(case.seed().schedule("s", due=-1, missed=b"all"))
    call = period(case, -1, J1, J2)
    other = replace(call, args=[*call.args[:-2], b"ORD" + J2[3:], b""])
    case.assert_raises(other, IdNamespaceError)


def test_a_broken_record_is_its_trouble(case: Case) -> None:
    for fields in ({"every_ms": b"abc"}, {"missed": b"often"}, {"most": b"0"}, {"grace_ms": b"x"}, {"overlap": b"no"}):
        case.given(case.seed().schedule("s", due=0, **fields))
        case.assert_raises(period(case, 0, J1), ServerError)
    case.given(case.seed().schedule("s", due=None).string(case.keys.schedule_record("s"), b"x"))
    case.assert_wrong_type(period(case, 0, J1))


def test_a_count_that_is_no_number_begins_again(case: Case) -> None:
    seed = case.seed().schedule("s", due=-1, fires=b"abc", dropped=b"-")
    case.given(seed)
    answer = ScheduleFired("s", (Occurrence(J1, 0),), 1, 1)
    after = fired(case, seed.schedule("s", due=-1, fires=0), [(J1, 0)], 1, dropped=1).wake_tokens(1)
    case.assert_step(period(case, -1, J1), answer, after)


def test_ids_fit_the_plan(case: Case) -> None:
    with pytest.raises(ValidationError, match="one for each of the 2 ticks"):
        text(case, -5, [J1], [-5, -4], 7)
    with pytest.raises(ValidationError, match="at most 1000"):
        fire_schedule(case.keys, "s", due_ms=1, jobs=[J1] * 1001)


@pytest.mark.parametrize("body", ["lua", "module"], indirect=True)
def test_a_script_takes_a_thousand_ids_at_most(case: Case) -> None:
    case.given(case.seed().schedule("s", due=0))
    call = period(case, 0, J1)
    reply = case.body.reply(replace(call, args=[*call.args, *[J2, b""] * 1000]))
    assert isinstance(reply, ErrorReply)
    case.assert_state(case.seed().schedule("s", due=0))


def test_the_raw_replies(case: Case) -> None:
    case.given(case.seed().schedule("s", due=0, every_ms=4 * HOUR).schedule("t", due=0))
    at = case.body.at_ms
    reply = case.body.reply(period(case, 0, J5, J6))
    assert reply == [b"fired", b"%d" % at(4), b"0", [[J5, b"%d" % at(0), b"enqueued"]]]
    case.assert_reply(period(case, 0, J6), [b"moved"])
