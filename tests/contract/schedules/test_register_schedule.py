"""`register_schedule` and `remove_schedule`: create, update and delete schedules."""

import pytest
from msgspec import structs
from msgspec.structs import replace

from echomq.errors import InvalidNameError, ServerError, ValidationError
from echomq.protocol import NewSchedule, ScheduleGone
from echomq.protocol.call import Call, ErrorReply
from echomq.protocol.schedules.calls import pause_schedule, register_schedule, remove_schedule, resume_schedule
from echomq.protocol.schedules.records import (
    ScheduleChange,
    ScheduleRegistered,
    ScheduleRemoved,
    ScheduleResumed,
    StaleReferenceTime,
)
from echomq.protocol.timing.misfire import MisfirePolicy
from echomq.protocol.timing.triggers import Cron, DstFoldPolicy, DstGapPolicy, Every
from tests.support.case import Case, with_args
from tests.support.jobs import J1, RED
from tests.support.state import HOUR, NEVER

CREATED, KEPT, UPDATED, RETIMED, *_ = ScheduleChange
hourly = NewSchedule(name="s", trigger=Every.from_ms(HOUR), payload=b"p")
hourly_cron = NewSchedule(name="s", trigger=Cron("0 * * * *"), payload=b"p")


def register_cron(case: Case, new: NewSchedule, after: int, tick: int) -> Call[ScheduleRegistered | StaleReferenceTime]:
    """Build a register call with a fake reference time and cron tick, in test hours."""
    call = register_schedule(case.keys, new, after_ms=0)
    return structs.replace(call, args=[*call.args[:-2], case.body.at_ms(after), case.body.at_ms(tick)])


# --- intervals --------------------------------------------------------------------------------------------------------


def test_interval_first_runs_one_period_from_now(case: Case) -> None:
    case.body.advance(3)
    new = replace(
        hourly,
        trigger=Every.from_ms(2 * HOUR),
        lane=RED,
        max_attempts=4,
        misfire=MisfirePolicy.all(max_catch_up=7),
        overlaps=False,
    )
    after = case.seed().schedule("s", due=5, every_ms=2 * HOUR, phase_ms=5, group=RED.encode(), max_attempts=4)
    after.schedule("s", due=5, missed=b"all", most=7, overlap=b"skip").queued_wakeups(1)
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", CREATED, 5), after)


def test_phase_aligns_ticks(case: Case) -> None:
    case.body.advance(9)
    new = replace(hourly, trigger=Every.from_ms(5 * HOUR, case.body.at_ms(2)))
    after = case.seed().schedule("s", due=12, every_ms=5 * HOUR, phase_ms=2).queued_wakeups(1)
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", CREATED, 12), after)


def test_future_phase_extends_backward(case: Case) -> None:
    new = replace(hourly, trigger=Every.from_ms(5 * HOUR, case.body.at_ms(17)))
    case.assert_step(
        register_schedule(case.keys, new),
        ScheduleRegistered("s", CREATED, 2),
        case.seed().schedule("s", due=2, every_ms=5 * HOUR, phase_ms=17).queued_wakeups(1),
    )


def test_unchanged_registration_keeps_next_run(case: Case) -> None:
    """Restarting workers must not shift the phase or lose a tick that is already due."""
    new = replace(hourly, trigger=Every.from_ms(4 * HOUR))
    case.given(case.seed().schedule("s", due=2, every_ms=4 * HOUR, phase_ms=2, fires=7, last_id=J1, last_tick=-2))
    case.assert_no_change(register_schedule(case.keys, new), ScheduleRegistered("s", KEPT, 2))
    same = replace(hourly, trigger=Every.from_ms(4 * HOUR, case.body.at_ms(2)))
    case.assert_no_change(register_schedule(case.keys, same), ScheduleRegistered("s", KEPT, 2))
    case.body.advance(9)
    case.assert_no_change(register_schedule(case.keys, new), ScheduleRegistered("s", KEPT, 2))


def test_updating_other_fields_keeps_next_run(case: Case) -> None:
    seed = case.seed().schedule("s", due=2, phase_ms=2, group=b"red", max_attempts=3, fires=7, dropped=1)
    case.given(seed)
    case.body.advance(1)
    new = replace(hourly, payload=b"other", misfire=MisfirePolicy.skip(grace=0.005))
    after = seed.copy().schedule("s", due=2, template=b"other", missed=b"skip", grace_ms=5)
    after.without(case.keys.schedule_record("s"), b"group", b"max_attempts")
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", UPDATED, 2), after)


@pytest.mark.parametrize("due", [-1, 2])
def test_new_interval_recomputes_next_run(case: Case, due: int) -> None:
    case.given(case.seed().schedule("s", due=due, fires=7))
    new = replace(hourly, trigger=Every.from_ms(3 * HOUR))
    after = case.seed().schedule("s", due=3, every_ms=3 * HOUR, phase_ms=3, fires=7).queued_wakeups(1)
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", RETIMED, 3), after)


def test_new_phase_recomputes_next_run(case: Case) -> None:
    case.given(case.seed().schedule("s", due=2, every_ms=4 * HOUR, phase_ms=2))
    new = replace(hourly, trigger=Every.from_ms(4 * HOUR, case.body.at_ms(3)))
    after = case.seed().schedule("s", due=3, every_ms=4 * HOUR, phase_ms=3).queued_wakeups(1)
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", RETIMED, 3), after)


def test_next_run_is_corrected_after_clock_moves_back(case: Case) -> None:
    case.given(case.seed().schedule("s", due=1000, every_ms=4 * HOUR, phase_ms=2))
    after = case.seed().schedule("s", due=2, every_ms=4 * HOUR, phase_ms=2).queued_wakeups(1)
    new = replace(hourly, trigger=Every.from_ms(4 * HOUR))
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", RETIMED, 2), after)


def test_restores_missing_index_entry(case: Case) -> None:
    case.given(case.seed().schedule("s", due=None, every_ms=4 * HOUR, phase_ms=3, fires=7))
    after = case.seed().schedule("s", due=3, every_ms=4 * HOUR, phase_ms=3, fires=7).queued_wakeups(1)
    new = replace(hourly, trigger=Every.from_ms(4 * HOUR))
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", RETIMED, 3), after)


def test_index_entry_without_record_counts_as_new(case: Case) -> None:
    case.given(case.seed().member(case.keys.schedules, b"s", 40))
    after = case.seed().schedule("s", due=1, phase_ms=1).queued_wakeups(1)
    case.assert_step(register_schedule(case.keys, hourly), ScheduleRegistered("s", CREATED, 1), after)


def test_repairs_corrupt_record(case: Case) -> None:
    case.given(case.seed().schedule("s", due=NEVER, phase_ms=b"abc", missed=b"often", most=b"many"))
    after = case.seed().schedule("s", due=1, phase_ms=1).queued_wakeups(1)
    case.assert_step(register_schedule(case.keys, hourly), ScheduleRegistered("s", RETIMED, 1), after)
    case.given(case.seed().schedule("s", due=1, phase_ms=1).without(case.keys.schedule_record("s"), b"template"))
    empty = replace(hourly, payload=b"")
    after = case.seed().schedule("s", due=1, phase_ms=1, template=b"")
    case.assert_step(register_schedule(case.keys, empty), ScheduleRegistered("s", UPDATED, 1), after)


# --- cron expressions -------------------------------------------------------------------------------------------------


def test_cron_first_runs_at_tick_from_client(case: Case) -> None:
    trigger = Cron("30 2 * * *", "Europe/Berlin", DstGapPolicy.SKIP, DstFoldPolicy.BOTH)
    after = case.seed().cron("s", due=4, cron=b"30 2 * * *", zone=b"Europe/Berlin", skipped=b"skip", repeated=b"both")
    call = register_cron(case, replace(hourly_cron, trigger=trigger), -1, 4)
    case.assert_step(call, ScheduleRegistered("s", CREATED, 4), after.queued_wakeups(1))


@pytest.mark.parametrize(("after", "tick"), [(1, 4), (-5, -1)], ids=["ahead", "behind"])
def test_skewed_client_clock_gets_server_time(case: Case, after: int, tick: int) -> None:
    """A fast clock could skip a tick, and a slow one would supply a tick in the past."""
    case.assert_no_change(register_cron(case, hourly_cron, after, tick), StaleReferenceTime("s", 0))
    reply = case.body.reply(register_cron(case, hourly_cron, after, tick))
    assert isinstance(reply, list)
    assert reply[0] == b"now"
    now = int(reply[1])
    assert isinstance(case.body.run(register_schedule(case.keys, hourly_cron, after_ms=now)), ScheduleRegistered)


def test_unchanged_cron_keeps_next_run(case: Case) -> None:
    case.given(case.seed().cron("s", due=4))
    case.assert_no_change(register_cron(case, hourly_cron, -1, 4), ScheduleRegistered("s", KEPT, 4))
    case.body.advance(5)
    case.assert_no_change(
        register_cron(case, hourly_cron, 2, 3), ScheduleRegistered("s", KEPT, 4)
    )  # Already due, so the hint is ignored.


def test_changed_timezone_rules_move_next_run(case: Case) -> None:
    case.given(case.seed().cron("s", due=4))
    after = case.seed().cron("s", due=3).queued_wakeups(1)
    case.assert_step(register_cron(case, hourly_cron, -1, 3), ScheduleRegistered("s", RETIMED, 3), after)
    case.assert_no_change(register_cron(case, hourly_cron, 1, 3), StaleReferenceTime("s", 0))


def test_new_expression_timezone_or_dst_policy_retimes(case: Case) -> None:
    for trigger in (
        Cron("1 * * * *"),
        Cron("0 * * * *", "Europe/Berlin"),
        Cron("0 * * * *", dst_gap=DstGapPolicy.SKIP),
        Cron("0 * * * *", dst_fold=DstFoldPolicy.BOTH),
    ):
        case.given(case.seed().cron("s", due=-1))
        verdict = case.body.run(register_cron(case, replace(hourly_cron, trigger=trigger), -1, 6))
        assert verdict == ScheduleRegistered("s", RETIMED, 6)


def test_switches_between_cron_and_interval(case: Case) -> None:
    case.given(case.seed().cron("s", due=4))
    case.assert_step(
        register_schedule(case.keys, hourly),
        ScheduleRegistered("s", RETIMED, 1),
        case.seed().schedule("s", due=1, phase_ms=1).queued_wakeups(1),
    )
    case.assert_step(
        register_cron(case, hourly_cron, -1, 3),
        ScheduleRegistered("s", RETIMED, 3),
        case.seed().cron("s", due=3).queued_wakeups(1),
    )


# --- paused schedules -------------------------------------------------------------------------------------------------


def test_pause_survives_registration(case: Case) -> None:
    seed = case.seed().schedule("s", due=NEVER, phase_ms=1, paused=b"1")
    case.given(seed)
    case.assert_no_change(register_schedule(case.keys, hourly), ScheduleRegistered("s", KEPT, None))
    after = seed.copy().schedule("s", due=NEVER, template=b"x")
    case.assert_step(
        register_schedule(case.keys, replace(hourly, payload=b"x")), ScheduleRegistered("s", UPDATED, None), after
    )
    other = replace(hourly, trigger=Every.from_ms(3 * HOUR))
    after = seed.copy().schedule("s", due=NEVER, every_ms=3 * HOUR, phase_ms=3)
    case.assert_step(register_schedule(case.keys, other), ScheduleRegistered("s", RETIMED, None), after)
    after = case.seed().cron("s", due=NEVER, paused=b"1")
    case.assert_step(register_cron(case, hourly_cron, 5, 3), ScheduleRegistered("s", RETIMED, None), after)


# --- wake-ups ---------------------------------------------------------------------------------------------------------


def test_no_wakeup_unless_schedule_is_earliest(case: Case) -> None:
    case.given(case.seed().schedule("r", due=1))
    after = case.seed().schedule("r", due=1).schedule("s", due=2, every_ms=2 * HOUR, phase_ms=2)
    new = replace(hourly, trigger=Every.from_ms(2 * HOUR))
    case.assert_step(register_schedule(case.keys, new), ScheduleRegistered("s", CREATED, 2), after)


def test_no_wakeup_if_token_is_queued(case: Case) -> None:
    case.given(case.seed().queued_wakeups(1))
    after = case.seed().schedule("s", due=1, phase_ms=1).queued_wakeups(1)
    case.assert_step(register_schedule(case.keys, hourly), ScheduleRegistered("s", CREATED, 1), after)


# --- source and validation --------------------------------------------------------------------------------------------


def test_stores_source_and_declaration_time(case: Case) -> None:
    declared = replace(hourly, source="myapp.tasks")
    after = case.seed().schedule("s", due=1, phase_ms=1, source=b"myapp.tasks", declared_at=0).queued_wakeups(1)
    case.assert_step(register_schedule(case.keys, declared), ScheduleRegistered("s", CREATED, 1), after)
    case.body.advance(1)
    after.schedule("s", due=1, declared_at=1)
    case.assert_step(register_schedule(case.keys, declared), ScheduleRegistered("s", KEPT, 1), after)
    after.schedule("s", due=1, source=b"other", declared_at=1)
    case.assert_step(
        register_schedule(case.keys, replace(hourly, source="other")), ScheduleRegistered("s", UPDATED, 1), after
    )


def test_manual_registration_clears_source(case: Case) -> None:
    case.given(case.seed().schedule("s", due=1, source=b"myapp.tasks", declared_at=-5))
    after = case.seed().schedule("s", due=1)
    case.assert_step(register_schedule(case.keys, hourly), ScheduleRegistered("s", UPDATED, 1), after)


@pytest.mark.parametrize("source", ["", "my app", "a" * 129, "é", "a\n", 7])
def test_rejects_invalid_source(case: Case, source: object) -> None:
    with pytest.raises(ValidationError):
        register_schedule(case.keys, replace(hourly, source=source))  # deliberately invalid


@pytest.mark.parametrize("name", ["", "a b", "a{b}", "x" * 129, "a/b", None])
def test_rejects_invalid_name(case: Case, name: str) -> None:
    with pytest.raises(InvalidNameError, match="schedule"):
        register_schedule(case.keys, replace(hourly, name=name))


def test_rejects_invalid_arguments(case: Case) -> None:
    with pytest.raises(InvalidNameError):
        register_schedule(case.keys, replace(hourly, lane="a b"))
    for wrong in ({"max_attempts": 0}, {"payload": "text"}):
        with pytest.raises(ValidationError):
            register_schedule(case.keys, replace(hourly, **wrong))
    with pytest.raises(ValidationError):
        register_schedule(case.keys, hourly_cron, after_ms=-1)


@pytest.mark.parametrize("body", ["lua", "module"], indirect=True)  # Other clients can send any arguments.
@pytest.mark.parametrize(
    ("index", "value"),
    [
        (1, b""),
        (3, b"0 * * * *"),
        (4, b"UTC"),
        (10, b"101"),
        (11, b"often"),
        (14, b"never"),
        (13, b"1001"),
        (2, b"9" * 15),
    ],
)
def test_server_rejects_invalid_definition(case: Case, index: int, value: bytes) -> None:
    call = register_schedule(case.keys, hourly)
    args = [*call.args]
    args[index] = value
    reply = case.body.reply(with_args(call, *args))
    assert isinstance(reply, ErrorReply)
    assert reply.code == "ERR"
    case.assert_state({})


def test_record_of_wrong_type_raises(case: Case) -> None:
    case.given(case.seed().string(case.keys.schedule_record("s"), b"foreign data"))
    case.assert_wrong_type(register_schedule(case.keys, hourly))


# --- remove_schedule --------------------------------------------------------------------------------------------------


def test_remove_deletes_schedule_but_keeps_jobs(case: Case) -> None:
    case.given(case.seed().schedule("s", due=1, last_id=J1, fires=1).schedule("t", due=2).pending(J1))
    after = case.seed().schedule("t", due=2).pending(J1)
    case.assert_step(remove_schedule(case.keys, "s"), ScheduleRemoved("s"), after)
    case.assert_no_change(remove_schedule(case.keys, "s"), ScheduleGone("s"))


def test_remove_deletes_partial_schedule(case: Case) -> None:
    record = case.keys.schedule_record("s")
    for seed in (
        case.seed().schedule("s", due=None),
        case.seed().member(case.keys.schedules, b"s", 4),
        case.seed().string(record, b"foreign data"),
    ):
        case.given(seed)
        case.assert_step(remove_schedule(case.keys, "s"), ScheduleRemoved("s"), case.seed())


def test_remove_fails_atomically_on_corrupt_index(case: Case) -> None:
    case.given(case.seed().schedule("s", due=None).string(case.keys.schedules, b"foreign data"))
    case.assert_raises(remove_schedule(case.keys, "s"), ServerError)


# --- the clock goes back after a run ----------------------------------------------------------------------------------


def test_cron_tick_is_not_repeated_after_clock_steps_back(case: Case) -> None:
    case.given(case.seed().cron("s", due=4, last_at=3, last_tick=3))
    case.assert_no_change(register_cron(case, hourly_cron, after=0, tick=3), StaleReferenceTime("s", 3))
    case.assert_no_change(register_cron(case, hourly_cron, after=3, tick=4), ScheduleRegistered("s", KEPT, 4))


def test_interval_tick_is_not_repeated_after_clock_steps_back(case: Case) -> None:
    case.given(case.seed().schedule("s", due=4, last_at=3, last_tick=3))
    case.assert_no_change(register_schedule(case.keys, hourly), ScheduleRegistered("s", KEPT, 4))


def test_resume_does_not_repeat_a_tick_after_clock_steps_back(case: Case) -> None:
    seed = case.seed().schedule("s", due=4, last_at=3)
    case.given(seed)
    case.body.run(pause_schedule(case.keys, "s"))
    case.assert_step(resume_schedule(case.keys, "s"), ScheduleResumed("s", 4), seed.copy().queued_wakeups(1))


def test_run_under_a_clock_that_was_days_ahead_does_not_hold_up_the_schedule(case: Case) -> None:
    seed = case.seed().schedule("s", due=50, last_at=49)
    case.given(seed)
    after = seed.copy().schedule("s", due=1).queued_wakeups(1)
    case.assert_step(register_schedule(case.keys, hourly), ScheduleRegistered("s", RETIMED, 1), after)
