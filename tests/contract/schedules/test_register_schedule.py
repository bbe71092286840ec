"""register_schedule and remove_schedule: docs/wire.md, Schedules."""

from dataclasses import replace

import pytest
from msgspec import structs

from echomq.errors import InvalidNameError, ServerError, ValidationError
from echomq.protocol.call import Call, ErrorReply
from echomq.protocol.records import (
    NewSchedule,
    ScheduleChange,
    ScheduleGone,
    ScheduleRegistered,
    ScheduleRemoved,
    StaleReferenceTime,
)
from echomq.protocol.timing import Cron, DstFoldPolicy, DstGapPolicy, Every, MisfirePolicy
from echomq.protocol.transitions.schedules import register_schedule, remove_schedule
from tests.support.case import Case, with_args
from tests.support.jobs import J1, RED
from tests.support.state import HOUR, NEVER

CREATED, KEPT, UPDATED, RETIMED = ScheduleChange
hourly = NewSchedule(name="s", trigger=Every(HOUR), payload=b"p")
text = NewSchedule(name="s", trigger=Cron("0 * * * *"), payload=b"p")


def told(case: Case, new: NewSchedule, after: int, tick: int) -> Call[ScheduleRegistered | StaleReferenceTime]:
    """Return the call for a cron text whose ticks are instants of the test: a script cannot know better."""
    call = register_schedule(case.keys, new, after_ms=0)
    return structs.replace(call, args=[*call.args[:-2], case.body.at_ms(after), case.body.at_ms(tick)])


# --- periods ----------------------------------------------------------------------------------------------------------


def test_a_period_begins_a_period_from_now_and_has_that_as_phase(case: Case) -> None:
    case.body.advance(3)
    new = replace(
        hourly,
        trigger=Every(2 * HOUR),
        lane=RED,
        max_attempts=4,
        misfire=MisfirePolicy.all(max_catch_up=7),
        overlaps=False,
    )
    after = case.seed().schedule("s", due=5, every_ms=2 * HOUR, phase_ms=5, group=RED.encode(), max_attempts=4)
    after.schedule("s", due=5, missed=b"all", most=7, overlap=b"skip").wake_tokens(1)
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", CREATED, 5), after)


def test_a_phase_says_where_the_ticks_lie(case: Case) -> None:
    case.body.advance(9)
    new = replace(hourly, trigger=Every(5 * HOUR, case.body.at_ms(2)))
    after = case.seed().schedule("s", due=12, every_ms=5 * HOUR, phase_ms=2).wake_tokens(1)
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", CREATED, 12), after)


def test_a_phase_that_is_to_come_counts_backwards(case: Case) -> None:
    new = replace(hourly, trigger=Every(5 * HOUR, case.body.at_ms(17)))
    case.assert_step(
        register_schedule(case.keys, new),
        ScheduleRegistered("s", CREATED, 2),
        case.seed().schedule("s", due=2, every_ms=5 * HOUR, phase_ms=17).wake_tokens(1),
    )


def test_what_is_declared_again_unchanged_keeps_its_next_run(case: Case) -> None:
    """Workers that start again, or all at once, move nothing: neither the phase nor what is due already."""
    new = replace(hourly, trigger=Every(4 * HOUR))
    case.given(case.seed().schedule("s", due=2, every_ms=4 * HOUR, phase_ms=2, fires=7, last_id=J1, last_tick=-2))
    case.assert_no_change(register_schedule(case.keys, new), ScheduleRegistered("s", KEPT, 2))
    same = replace(hourly, trigger=Every(4 * HOUR, case.body.at_ms(2)))
    case.assert_no_change(register_schedule(case.keys, same), ScheduleRegistered("s", KEPT, 2))
    case.body.advance(9)
    case.assert_no_change(register_schedule(case.keys, new), ScheduleRegistered("s", KEPT, 2))


def test_other_fields_are_updated_where_the_next_run_stays(case: Case) -> None:
    seed = case.seed().schedule("s", due=2, phase_ms=2, group=b"red", max_attempts=3, fires=7, dropped=1)
    case.given(seed)
    case.body.advance(1)
    new = replace(hourly, payload=b"other", misfire=MisfirePolicy.skip(grace_ms=5))
    after = seed.copy().schedule("s", due=2, template=b"other", missed=b"skip", grace_ms=5)
    after.without(case.keys.schedule_record("s"), b"group", b"max_attempts")
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", UPDATED, 2), after)


@pytest.mark.parametrize("due", [-1, 2])
def test_another_period_is_counted_anew(case: Case, due: int) -> None:
    case.given(case.seed().schedule("s", due=due, fires=7))
    new = replace(hourly, trigger=Every(3 * HOUR))
    after = case.seed().schedule("s", due=3, every_ms=3 * HOUR, phase_ms=3, fires=7).wake_tokens(1)
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", RETIMED, 3), after)


def test_another_phase_is_counted_anew(case: Case) -> None:
    case.given(case.seed().schedule("s", due=2, every_ms=4 * HOUR, phase_ms=2))
    new = replace(hourly, trigger=Every(4 * HOUR, case.body.at_ms(3)))
    after = case.seed().schedule("s", due=3, every_ms=4 * HOUR, phase_ms=3).wake_tokens(1)
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", RETIMED, 3), after)


def test_a_run_that_is_further_than_a_period_is_of_a_clock_that_was_set_back(case: Case) -> None:
    case.given(case.seed().schedule("s", due=1000, every_ms=4 * HOUR, phase_ms=2))
    after = case.seed().schedule("s", due=2, every_ms=4 * HOUR, phase_ms=2).wake_tokens(1)
    new = replace(hourly, trigger=Every(4 * HOUR))
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", RETIMED, 2), after)


def test_a_record_without_a_place_gets_one_in_its_phase(case: Case) -> None:
    case.given(case.seed().schedule("s", due=None, every_ms=4 * HOUR, phase_ms=3, fires=7))
    after = case.seed().schedule("s", due=3, every_ms=4 * HOUR, phase_ms=3, fires=7).wake_tokens(1)
    new = replace(hourly, trigger=Every(4 * HOUR))
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", RETIMED, 3), after)


def test_a_place_without_a_record_is_no_schedule(case: Case) -> None:
    case.given(case.seed().member(case.keys.schedules, b"s", 40))
    after = case.seed().schedule("s", due=1, phase_ms=1).wake_tokens(1)
    case.assert_step(register_schedule(case.keys, hourly), ScheduleRegistered("s", CREATED, 1), after)


def test_what_is_broken_is_mended(case: Case) -> None:
    case.given(case.seed().schedule("s", due=NEVER, phase_ms=b"abc", missed=b"often", most=b"many"))
    after = case.seed().schedule("s", due=1, phase_ms=1).wake_tokens(1)
    case.assert_step(register_schedule(case.keys, hourly), ScheduleRegistered("s", RETIMED, 1), after)
    case.given(case.seed().schedule("s", due=1, phase_ms=1).without(case.keys.schedule_record("s"), b"template"))
    empty = replace(hourly, payload=b"")
    after = case.seed().schedule("s", due=1, phase_ms=1, template=b"")
    case.assert_step(register_schedule(case.keys, empty), ScheduleRegistered("s", UPDATED, 1), after)


# --- cron texts -------------------------------------------------------------------------------------------------------


def test_a_cron_text_runs_first_when_its_caller_says(case: Case) -> None:
    timing = Cron("30 2 * * *", "Europe/Berlin", DstGapPolicy.SKIP, DstFoldPolicy.BOTH)
    after = case.seed().cron("s", due=4, cron=b"30 2 * * *", zone=b"Europe/Berlin", skipped=b"skip", repeated=b"both")
    call = told(case, replace(text, trigger=timing), -1, 4)
    case.assert_step(call, ScheduleRegistered("s", CREATED, 4), after.wake_tokens(1))


@pytest.mark.parametrize(("after", "tick"), [(1, 4), (-5, -1)], ids=["ahead", "behind"])
def test_instants_of_a_clock_that_is_wrong_are_told_the_servers_now(case: Case, after: int, tick: int) -> None:
    """A clock ahead may miss a tick in between, and one behind names a tick that is past."""
    case.assert_no_change(told(case, text, after, tick), StaleReferenceTime("s", 0))
    reply = case.body.reply(told(case, text, after, tick))
    assert isinstance(reply, list)
    assert reply[0] == b"now"
    now = int(reply[1])
    assert isinstance(case.body.run(register_schedule(case.keys, text, after_ms=now)), ScheduleRegistered)


def test_a_cron_text_that_is_declared_again_keeps_its_next_run(case: Case) -> None:
    case.given(case.seed().cron("s", due=4))
    case.assert_no_change(told(case, text, -1, 4), ScheduleRegistered("s", KEPT, 4))
    case.body.advance(5)
    case.assert_no_change(
        told(case, text, 2, 3), ScheduleRegistered("s", KEPT, 4)
    )  # it is due, whatever the instants are


def test_case_59_a_run_that_is_other_by_newer_rules_of_the_zone_is_moved(case: Case) -> None:
    case.given(case.seed().cron("s", due=4))
    after = case.seed().cron("s", due=3).wake_tokens(1)
    case.assert_step(told(case, text, -1, 3), ScheduleRegistered("s", RETIMED, 3), after)
    case.assert_no_change(told(case, text, 1, 3), StaleReferenceTime("s", 0))


def test_another_text_zone_or_policy_is_another_timing(case: Case) -> None:
    for timing in (
        Cron("1 * * * *"),
        Cron("0 * * * *", "Europe/Berlin"),
        Cron("0 * * * *", dst_gap=DstGapPolicy.SKIP),
        Cron("0 * * * *", dst_fold=DstFoldPolicy.BOTH),
    ):
        case.given(case.seed().cron("s", due=-1))
        answer = case.body.run(told(case, replace(text, trigger=timing), -1, 6))
        assert answer == ScheduleRegistered("s", RETIMED, 6)


def test_a_period_takes_the_place_of_a_text_and_a_text_that_of_a_period(case: Case) -> None:
    case.given(case.seed().cron("s", due=4))
    case.assert_step(
        register_schedule(case.keys, hourly),
        ScheduleRegistered("s", RETIMED, 1),
        case.seed().schedule("s", due=1, phase_ms=1).wake_tokens(1),
    )
    case.assert_step(
        told(case, text, -1, 3), ScheduleRegistered("s", RETIMED, 3), case.seed().cron("s", due=3).wake_tokens(1)
    )


# --- paused ones ------------------------------------------------------------------------------------------------------


def test_a_pause_outlives_whatever_is_declared(case: Case) -> None:
    seed = case.seed().schedule("s", due=NEVER, phase_ms=1, paused=b"1")
    case.given(seed)
    case.assert_no_change(register_schedule(case.keys, hourly), ScheduleRegistered("s", KEPT, None))
    after = seed.copy().schedule("s", due=NEVER, template=b"x")
    case.assert_step(
        register_schedule(case.keys, replace(hourly, payload=b"x")), ScheduleRegistered("s", UPDATED, None), after
    )
    other = replace(hourly, trigger=Every(3 * HOUR))
    after = seed.copy().schedule("s", due=NEVER, every_ms=3 * HOUR, phase_ms=3)
    case.assert_step(register_schedule(case.keys, other), ScheduleRegistered("s", RETIMED, None), after)
    after = case.seed().cron("s", due=NEVER, paused=b"1")
    case.assert_step(told(case, text, 5, 3), ScheduleRegistered("s", RETIMED, None), after)


# --- waking -----------------------------------------------------------------------------------------------------------


def test_one_that_is_not_the_first_wakes_nobody(case: Case) -> None:
    case.given(case.seed().schedule("r", due=1))
    after = case.seed().schedule("r", due=1).schedule("s", due=2, every_ms=2 * HOUR, phase_ms=2)
    new = replace(hourly, trigger=Every(2 * HOUR))
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", CREATED, 2), after)


def test_a_token_that_lies_there_is_enough(case: Case) -> None:
    case.given(case.seed().wake_tokens(1))
    after = case.seed().schedule("s", due=1, phase_ms=1).wake_tokens(1)
    case.assert_step(register_schedule(case.keys, hourly), ScheduleRegistered("s", CREATED, 1), after)


# --- what is no schedule ----------------------------------------------------------------------------------------------


# --- declared by code -------------------------------------------------------------------------------------------------


def test_which_code_declares_it_stands_there_and_when_it_did_so_last(case: Case) -> None:
    declared = replace(hourly, source="myapp.tasks")
    after = case.seed().schedule("s", due=1, phase_ms=1, source=b"myapp.tasks", declared_at=0).wake_tokens(1)
    case.assert_step(register_schedule(case.keys, declared), ScheduleRegistered("s", CREATED, 1), after)
    case.body.advance(1)
    after.schedule("s", due=1, declared_at=1)
    case.assert_step(register_schedule(case.keys, declared), ScheduleRegistered("s", KEPT, 1), after)
    after.schedule("s", due=1, source=b"other", declared_at=1)
    case.assert_step(
        register_schedule(case.keys, replace(hourly, source="other")), ScheduleRegistered("s", UPDATED, 1), after
    )


def test_what_somebody_registers_by_hand_is_declared_by_no_code_any_more(case: Case) -> None:
    case.given(case.seed().schedule("s", due=1, source=b"myapp.tasks", declared_at=-5))
    after = case.seed().schedule("s", due=1)
    case.assert_step(register_schedule(case.keys, hourly), ScheduleRegistered("s", UPDATED, 1), after)


@pytest.mark.parametrize("source", ["", "my app", "a" * 129, "é", "a\n", 7])
def test_a_source_is_printable_text(case: Case, source: object) -> None:
    with pytest.raises(ValidationError):
        register_schedule(case.keys, replace(hourly, source=source))  # type: ignore[arg-type]  # that is the point


@pytest.mark.parametrize("name", ["", "a b", "a{b}", "x" * 129, "a/b", None])
def test_a_name_has_its_characters(case: Case, name: str) -> None:
    with pytest.raises(InvalidNameError, match="schedule"):
        register_schedule(case.keys, replace(hourly, name=name))


def test_what_cannot_be_is_refused_before_the_wire(case: Case) -> None:
    with pytest.raises(InvalidNameError):
        register_schedule(case.keys, replace(hourly, lane="a b"))
    for wrong in ({"max_attempts": 0}, {"payload": "text"}):
        with pytest.raises(ValidationError):
            register_schedule(case.keys, replace(hourly, **wrong))
    with pytest.raises(ValidationError):
        register_schedule(case.keys, text, after_ms=-1)


@pytest.mark.parametrize("body", ["lua", "module"], indirect=True)  # other languages call the scripts
@pytest.mark.parametrize(
    ("place", "value"),
    [(1, b""), (3, b"0 * * * *"), (4, b"UTC"), (10, b"often"), (13, b"never"), (12, b"1001"), (2, b"9" * 15)],
)
def test_a_declaration_that_is_none_is_refused_by_the_script(case: Case, place: int, value: bytes) -> None:
    call = register_schedule(case.keys, hourly)
    args = [*call.args]
    args[place] = value
    reply = case.body.reply(with_args(call, *args))
    assert isinstance(reply, ErrorReply)
    assert reply.code == "ERR"
    case.assert_state({})


def test_a_record_of_another_type_refuses(case: Case) -> None:
    case.given(case.seed().string(case.keys.schedule_record("s"), b"another program's"))
    case.assert_wrong_type(register_schedule(case.keys, hourly))


# --- remove_schedule --------------------------------------------------------------------------------------------------


def test_a_schedule_is_removed_with_all_it_has_and_its_jobs_stay(case: Case) -> None:
    case.given(case.seed().schedule("s", due=1, last_id=J1, fires=1).schedule("t", due=2).pending(J1))
    after = case.seed().schedule("t", due=2).pending(J1)
    case.assert_step(remove_schedule(case.keys, "s"), ScheduleRemoved("s"), after)
    case.assert_no_change(remove_schedule(case.keys, "s"), ScheduleGone("s"))


def test_what_is_left_of_a_schedule_is_removed(case: Case) -> None:
    record = case.keys.schedule_record("s")
    for seed in (
        case.seed().schedule("s", due=None),
        case.seed().member(case.keys.schedules, b"s", 4),
        case.seed().string(record, b"another program's"),
    ):
        case.given(seed)
        case.assert_step(remove_schedule(case.keys, "s"), ScheduleRemoved("s"), case.seed())


def test_a_set_of_another_type_keeps_the_record(case: Case) -> None:
    case.given(case.seed().schedule("s", due=None).string(case.keys.schedules, b"another program's"))
    case.assert_raises(remove_schedule(case.keys, "s"), ServerError)
