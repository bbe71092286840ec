"""pause_schedule, resume_schedule and run_schedule: docs/wire.md, Schedules."""

import pytest
from msgspec.structs import replace

from echomq.errors import ServerError, ValidationError, WrongTypeError
from echomq.protocol.call import Call
from echomq.protocol.records import (
    Duplicate,
    Occurrence,
    ScheduleGone,
    SchedulePaused,
    ScheduleResumed,
    StaleReferenceTime,
)
from echomq.protocol.timing import Cron
from echomq.protocol.transitions.firing import run_schedule
from echomq.protocol.transitions.schedules import pause_schedule, resume_schedule
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2, J3, RED
from tests.support.state import HOUR, NEVER

red = RED.encode()


def resumed(case: Case, after: int, tick: int) -> Call[ScheduleResumed | StaleReferenceTime | ScheduleGone]:
    """Return the call for a cron text whose ticks are instants of the test."""
    call = resume_schedule(case.keys, "s", trigger=Cron("0 * * * *"), after_ms=0)
    return replace(call, args=[call.args[0], case.body.at_ms(after), case.body.at_ms(tick)])


# --- pause and resume -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("due", [-1, 3, NEVER])
def test_a_paused_schedule_has_no_next_run(case: Case, due: int) -> None:
    case.given(case.seed().schedule("s", due=due, fires=2))
    after = case.seed().schedule("s", due=NEVER, fires=2, paused=b"1")
    case.assert_step(pause_schedule(case.keys, "s"), SchedulePaused("s"), after)
    case.assert_no_change(pause_schedule(case.keys, "s"), SchedulePaused("s"))


def test_what_is_no_schedule_cannot_be_paused_or_resumed_or_run(case: Case) -> None:
    case.given(case.seed().member(case.keys.schedules, b"s", 4))
    case.assert_no_change(pause_schedule(case.keys, "s"), ScheduleGone("s"))
    case.assert_no_change(resume_schedule(case.keys, "s"), ScheduleGone("s"))
    case.assert_no_change(run_schedule(case.keys, "s", J1), ScheduleGone("s"))


def test_a_period_is_resumed_in_its_phase_and_nothing_is_made_up_for(case: Case) -> None:
    seed = case.seed().schedule("s", due=NEVER, every_ms=4 * HOUR, phase_ms=1, paused=b"1")
    case.given(seed)
    case.body.advance(10)
    after = case.seed().schedule("s", due=13, every_ms=4 * HOUR, phase_ms=1).wake_tokens(1)
    case.assert_step(resume_schedule(case.keys, "s"), ScheduleResumed("s", 13), after)


def test_a_cron_text_is_resumed_at_its_first_tick_after_the_servers_now(case: Case) -> None:
    case.given(case.seed().cron("s", due=NEVER, paused=b"1"))
    case.assert_no_change(resumed(case, 1, 3), StaleReferenceTime("s", 0))
    case.assert_no_change(resumed(case, -3, -1), StaleReferenceTime("s", 0))
    case.assert_no_change(resume_schedule(case.keys, "s"), StaleReferenceTime("s", 0))
    case.assert_step(resumed(case, -1, 3), ScheduleResumed("s", 3), case.seed().cron("s", due=3).wake_tokens(1))


def test_one_that_is_not_paused_stays_as_it_is(case: Case) -> None:
    for due in (-1, 3):
        case.given(case.seed().schedule("s", due=due))
        case.assert_no_change(resume_schedule(case.keys, "s"), ScheduleResumed("s", due))


@pytest.mark.parametrize("due", [NEVER, None])
def test_one_without_a_next_run_gets_one(case: Case, due: int | None) -> None:
    case.given(case.seed().schedule("s", due=due, phase_ms=2, every_ms=4 * HOUR))
    after = case.seed().schedule("s", due=2, phase_ms=2, every_ms=4 * HOUR).wake_tokens(1)
    case.assert_step(resume_schedule(case.keys, "s"), ScheduleResumed("s", 2), after)


def test_a_broken_one_is_not_resumed(case: Case) -> None:
    case.given(case.seed().schedule("s", due=NEVER, paused=b"1", every_ms=b"abc"))
    case.assert_raises(resume_schedule(case.keys, "s"), ServerError)
    case.assert_step(
        pause_schedule(case.keys, "s"),
        SchedulePaused("s"),
        case.seed().schedule("s", due=NEVER, paused=b"1", every_ms=b"abc"),
    )


# --- run_schedule -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("paused", [False, True])
def test_an_occurrence_is_inserted_now_and_the_next_run_stays(case: Case, paused: bool) -> None:
    """Even when the last one runs still: whoever asks by hand knows why."""
    seed = case.seed().schedule("s", due=NEVER if paused else 3, fires=4, overlap=b"skip", last_id=J1)
    seed.active(J1, 1, expires=5)
    if paused:
        seed.schedule("s", due=NEVER, paused=b"1")
    case.given(seed)
    after = seed.copy().pending(J2, schedule=b"s", tick=0).wake_tokens(1)
    after.schedule("s", due=NEVER if paused else 3, fires=5, last_id=J2, last_tick=0, last_at=0)
    case.assert_step(run_schedule(case.keys, "s", J2), Occurrence(J2, 0), after)
    case.assert_no_change(run_schedule(case.keys, "s", J2), Duplicate(J2))


def test_it_stands_for_the_tick_that_is_given_and_goes_into_its_lane(case: Case) -> None:
    seed = case.seed().schedule("s", due=3, group=red, max_attempts=2)
    case.given(seed)
    after = seed.copy().pending(J1, schedule=b"s", tick=-7, group=red, max_attempts=2).wake_tokens(1)
    after.schedule("s", due=3, fires=1, last_id=J1, last_tick=-7, last_at=0)
    call = run_schedule(case.keys, "s", J1, tick_ms=case.body.at_ms(-7))
    case.assert_step(call, Occurrence(J1, -7), after)


def test_what_is_in_the_way_refuses(case: Case) -> None:
    for seed in (
        case.seed().schedule("s", due=3).corrupt_row(J1),
        case.seed().schedule("s", due=3, group=red).string(case.keys.lane(RED), b"x"),
        case.seed().schedule("s", due=3).string(case.keys.pending, b"x"),
        case.seed().schedule("s", due=3).string(case.keys.wake, b"x"),
    ):
        case.given(seed)
        case.assert_raises(run_schedule(case.keys, "s", J1), WrongTypeError)
    case.given(case.seed().schedule("s", due=3, most=b"x"))
    case.assert_raises(run_schedule(case.keys, "s", J1), ServerError)


def test_an_id_of_another_kind_is_refused(case: Case) -> None:
    case.given(case.seed().schedule("s", due=3))
    case.assert_error_code(with_args(run_schedule(case.keys, "s", J3), b"s", b"ORD" + J3[3:]), "EMQKIND")


def test_a_tick_is_an_instant(case: Case) -> None:
    with pytest.raises(ValidationError):
        run_schedule(case.keys, "s", J1, tick_ms=-1)
