"""`pause_schedule`, `resume_schedule` and `run_schedule`: manual control of a schedule."""

import pytest
from msgspec.structs import replace

from echomq._utils.errors import WrongTypeError
from echomq.errors import ServerError, ValidationError
from echomq.protocol import Duplicate, ScheduleGone
from echomq.protocol.call import Call
from echomq.protocol.schedules.calls import pause_schedule, resume_schedule, run_schedule
from echomq.protocol.schedules.records import Occurrence, SchedulePaused, ScheduleResumed, StaleReferenceTime
from echomq.protocol.timing.triggers import Cron
from tests.support.case import Case, with_args
from tests.support.jobs import J1, J2, J3, RED
from tests.support.state import HOUR, NEVER

red = RED.encode()


def resume_cron(case: Case, after: int, tick: int) -> Call[ScheduleResumed | StaleReferenceTime | ScheduleGone]:
    """Build a resume call with a fake reference time and cron tick, in test hours."""
    call = resume_schedule(case.keys, "s", trigger=Cron("0 * * * *"), after_ms=0)
    return replace(call, args=[call.args[0], case.body.at_ms(after), case.body.at_ms(tick)])


# --- pause and resume -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("due", [-1, 3, NEVER])
def test_pause_clears_next_run(case: Case, due: int) -> None:
    case.given(case.seed().schedule("s", due=due, fires=2))
    after = case.seed().schedule("s", due=NEVER, fires=2, paused=b"1")
    case.assert_step(pause_schedule(case.keys, "s"), SchedulePaused("s"), after)
    case.assert_no_change(pause_schedule(case.keys, "s"), SchedulePaused("s"))


def test_missing_schedule_is_gone(case: Case) -> None:
    case.given(case.seed().member(case.keys.schedules, b"s", 4))
    case.assert_no_change(pause_schedule(case.keys, "s"), ScheduleGone("s"))
    case.assert_no_change(resume_schedule(case.keys, "s"), ScheduleGone("s"))
    case.assert_no_change(run_schedule(case.keys, "s", J1), ScheduleGone("s"))


def test_resumed_interval_keeps_phase_without_catch_up(case: Case) -> None:
    seed = case.seed().schedule("s", due=NEVER, every_ms=4 * HOUR, phase_ms=1, paused=b"1")
    case.given(seed)
    case.body.advance(10)
    after = case.seed().schedule("s", due=13, every_ms=4 * HOUR, phase_ms=1).queued_wakeups(1)
    case.assert_step(resume_schedule(case.keys, "s"), ScheduleResumed("s", 13), after)


def test_resumed_cron_requires_current_reference_time(case: Case) -> None:
    case.given(case.seed().cron("s", due=NEVER, paused=b"1"))
    case.assert_no_change(resume_cron(case, 1, 3), StaleReferenceTime("s", 0))
    case.assert_no_change(resume_cron(case, -3, -1), StaleReferenceTime("s", 0))
    case.assert_no_change(resume_schedule(case.keys, "s"), StaleReferenceTime("s", 0))
    case.assert_step(resume_cron(case, -1, 3), ScheduleResumed("s", 3), case.seed().cron("s", due=3).queued_wakeups(1))


def test_resuming_unpaused_schedule_changes_nothing(case: Case) -> None:
    for due in (-1, 3):
        case.given(case.seed().schedule("s", due=due))
        case.assert_no_change(resume_schedule(case.keys, "s"), ScheduleResumed("s", due))


@pytest.mark.parametrize("due", [NEVER, None])
def test_resume_restores_missing_next_run(case: Case, due: int | None) -> None:
    case.given(case.seed().schedule("s", due=due, phase_ms=2, every_ms=4 * HOUR))
    after = case.seed().schedule("s", due=2, phase_ms=2, every_ms=4 * HOUR).queued_wakeups(1)
    case.assert_step(resume_schedule(case.keys, "s"), ScheduleResumed("s", 2), after)


def test_corrupt_schedule_can_be_paused_but_not_resumed(case: Case) -> None:
    case.given(case.seed().schedule("s", due=NEVER, paused=b"1", every_ms=b"abc"))
    case.assert_raises(resume_schedule(case.keys, "s"), ServerError)
    case.assert_step(
        pause_schedule(case.keys, "s"),
        SchedulePaused("s"),
        case.seed().schedule("s", due=NEVER, paused=b"1", every_ms=b"abc"),
    )


# --- run_schedule -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("paused", [False, True])
def test_run_enqueues_now_and_keeps_next_run(case: Case, paused: bool) -> None:
    """A manual run ignores the overlap policy."""
    seed = case.seed().schedule("s", due=NEVER if paused else 3, fires=4, overlap=b"skip", last_id=J1)
    seed.active(J1, 1, expires=5)
    if paused:
        seed.schedule("s", due=NEVER, paused=b"1")
    case.given(seed)
    after = seed.copy().pending(J2, schedule=b"s", tick=0, zone=b"UTC", manual=b"1").queued_wakeups(1)
    after.schedule("s", due=NEVER if paused else 3, fires=5, last_id=J2, last_tick=0, last_at=0)
    case.assert_step(run_schedule(case.keys, "s", J2), Occurrence(J2, 0), after)
    case.assert_no_change(run_schedule(case.keys, "s", J2), Duplicate(J2))


def test_run_uses_given_tick_and_schedule_lane(case: Case) -> None:
    seed = case.seed().schedule("s", due=3, group=red, max_attempts=2)
    case.given(seed)
    after = seed.copy().pending(J1, schedule=b"s", tick=-7, zone=b"UTC", group=red, max_attempts=2).queued_wakeups(1)
    after.schedule("s", due=3, fires=1, last_id=J1, last_tick=-7, last_at=0)
    call = run_schedule(case.keys, "s", J1, tick_ms=case.body.at_ms(-7))
    case.assert_step(call, Occurrence(J1, -7), after)


def test_run_rejects_corrupt_keys(case: Case) -> None:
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


def test_run_rejects_non_job_id(case: Case) -> None:
    case.given(case.seed().schedule("s", due=3))
    case.assert_error_code(with_args(run_schedule(case.keys, "s", J3), b"s", b"ORD" + J3.encode()[3:]), "EMQKIND")


def test_run_rejects_negative_tick(case: Case) -> None:
    with pytest.raises(ValidationError):
        run_schedule(case.keys, "s", J1, tick_ms=-1)
