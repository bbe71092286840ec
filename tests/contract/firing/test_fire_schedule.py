"""`fire_schedule`: enqueue a schedule's due occurrences and advance its next run."""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from echomq.errors import ServerError, ValidationError
from echomq.protocol import ScheduleGone
from echomq.protocol.call import Arg, Call, ErrorReply
from echomq.protocol.ids import JobId
from echomq.protocol.schedules.calls import fire_schedule, register_schedule, remove_schedule, rewind_schedule
from echomq.protocol.schedules.records import Occurrence, OccurrenceOutcome, ScheduleEarly, ScheduleFired, ScheduleMoved
from echomq.protocol.timing.misfire import FiringPlan
from tests.contract.schedules.test_register_schedule import hourly
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, J5, J6, RED
from tests.support.state import HOUR, NEVER, Seed

ENQUEUED, DUPLICATE, OVERLAP = OccurrenceOutcome
red = RED.encode()
Fired = ScheduleFired | ScheduleMoved | ScheduleEarly | ScheduleGone


def fire_interval(case: Case, due: int, *jobs: JobId) -> Call[Fired]:
    return fire_schedule(case.keys, "s", due_ms=case.body.at_ms(due), jobs=jobs)


def fire_cron(
    case: Case, due: int, jobs: Sequence[JobId], ticks: Sequence[int], tick: int, dropped: int = 0
) -> Call[Fired]:
    planned = FiringPlan(tuple(case.body.at_ms(item) for item in ticks), dropped, case.body.at_ms(tick))
    return fire_schedule(case.keys, "s", due_ms=case.body.at_ms(due), jobs=jobs, plan=planned)


def fired(case: Case, seed: Seed, jobs: Sequence[tuple[JobId, int]], due: int, **fields: bytes | int) -> Seed:
    """Return a copy of the seed with these occurrences enqueued and the schedule advanced."""
    after = seed.copy()
    record = after.hashes[case.keys.schedule_record("s")]
    inherited = {name: record[name.encode()] for name in ("group", "max_attempts") if name.encode() in record}
    zone = record.get(b"zone", b"UTC")
    for job, tick in jobs:
        after.pending(job, payload=record[b"template"], schedule=b"s", tick=tick, zone=zone, **inherited)
    fires = int(record.get(b"fires", b"0")) + len(jobs)
    last: dict[str, Arg] = (
        {"fires": fires, "last_id": jobs[-1][0], "last_tick": jobs[-1][1], "last_at": 0} if jobs else {}
    )
    return after.schedule("s", due=due, **last, **fields)


def skipped(case: Case, after: Seed, since: int) -> Seed:
    """Mark the schedule as having had no job since a tick."""
    return after.member(case.keys.schedules + b"_unfired", b"s", since)


# --- intervals --------------------------------------------------------------------------------------------------------


def test_enqueues_tick_and_advances_one_interval(case: Case) -> None:
    seed = case.seed().schedule("s", due=0, every_ms=4 * HOUR)
    case.given(seed)
    verdict = ScheduleFired("s", (Occurrence(J1, 0),), 0, 4)
    case.assert_step(fire_interval(case, 0, J1), verdict, fired(case, seed, [(J1, 0)], 4).queued_wakeups(1))


def test_late_firing_keeps_phase(case: Case) -> None:
    seed = case.seed().schedule("s", due=-3, every_ms=4 * HOUR, phase_ms=1)
    case.given(seed)
    verdict = ScheduleFired("s", (Occurrence(J1, -3),), 0, 1)
    case.assert_step(fire_interval(case, -3, J1), verdict, fired(case, seed, [(J1, -3)], 1).queued_wakeups(1))


def test_tick_fires_only_once(case: Case) -> None:
    seed = case.seed().schedule("s", due=0, every_ms=4 * HOUR)
    case.given(seed)
    call = fire_interval(case, 0, J1)
    case.body.run(call)
    case.assert_no_change(fire_interval(case, 0, J2), ScheduleMoved("s"))
    case.assert_no_change(call, ScheduleMoved("s"))


def test_default_policy_fires_last_missed_tick(case: Case) -> None:
    seed = case.seed().schedule("s", due=-9, every_ms=2 * HOUR)
    case.given(seed)
    verdict = ScheduleFired("s", (Occurrence(J1, -1),), 4, 1)
    case.assert_step(
        fire_interval(case, -9, J1, J2), verdict, fired(case, seed, [(J1, -1)], 1, dropped=4).queued_wakeups(1)
    )


def test_skip_policy_drops_ticks_beyond_grace(case: Case) -> None:
    seed = case.seed().schedule("s", due=-9, every_ms=4 * HOUR, missed=b"skip", grace_ms=HOUR // 2, dropped=5)
    case.given(seed)
    verdict = ScheduleFired("s", (), 3, 3)
    case.assert_step(fire_interval(case, -9, J1), verdict, skipped(case, fired(case, seed, [], 3, dropped=8), -9))


def test_skip_policy_fires_tick_within_grace(case: Case) -> None:
    seed = case.seed().schedule("s", due=-9, every_ms=4 * HOUR, missed=b"skip", grace_ms=3 * HOUR // 2)
    case.given(seed)
    verdict = ScheduleFired("s", (Occurrence(J1, -1),), 2, 3)
    case.assert_step(
        fire_interval(case, -9, J1), verdict, fired(case, seed, [(J1, -1)], 3, dropped=2).queued_wakeups(1)
    )


def test_all_policy_catches_up_to_limit(case: Case) -> None:
    seed = case.seed().schedule("s", due=-9, every_ms=2 * HOUR, missed=b"all", most=3)
    case.given(seed)
    planned = [(J1, -5), (J2, -3), (J3, -1)]
    verdict = ScheduleFired("s", tuple(Occurrence(job, tick) for job, tick in planned), 2, 1)
    case.assert_step(
        fire_interval(case, -9, J1, J2, J3, J4), verdict, fired(case, seed, planned, 1, dropped=2).queued_wakeups(3)
    )


def test_remainder_stays_due_when_ids_run_out(case: Case) -> None:
    seed = case.seed().schedule("s", due=-9, every_ms=2 * HOUR, missed=b"all", most=3)
    case.given(seed)
    verdict = ScheduleFired("s", (Occurrence(J1, -5),), 2, -3)
    after = fired(case, seed, [(J1, -5)], -3, dropped=2).queued_wakeups(1)
    case.assert_step(fire_interval(case, -9, J1), verdict, after)
    verdict = ScheduleFired("s", (Occurrence(J2, -3), Occurrence(J3, -1)), 0, 1)
    case.assert_step(fire_interval(case, -3, J2, J3), verdict, fired(case, after, [(J2, -3), (J3, -1)], 1))


def test_without_ids_only_drops_old_ticks(case: Case) -> None:
    seed = case.seed().schedule("s", due=-9, every_ms=2 * HOUR)
    case.given(seed)
    case.assert_step(
        fire_interval(case, -9), ScheduleFired("s", (), 4, -1), skipped(case, fired(case, seed, [], -1, dropped=4), -9)
    )


def test_long_outage_does_not_iterate_over_ticks(case: Case) -> None:
    case.given(case.seed().schedule("s", due=-20_000, every_ms=1))
    verdict = case.body.run_exact(fire_interval(case, -20_000, J1))
    assert isinstance(verdict, ScheduleFired)
    assert verdict.dropped >= 20_000 * HOUR


# --- cron expressions -------------------------------------------------------------------------------------------------


def test_cron_uses_ticks_from_client(case: Case) -> None:
    seed = case.seed().cron("s", due=-5)
    case.given(seed)
    planned = [(J1, -5), (J2, -2)]
    verdict = ScheduleFired("s", tuple(Occurrence(job, tick) for job, tick in planned), 3, 7)
    call = fire_cron(case, -5, [J1, J2], [-5, -2], 7, 3)
    case.assert_step(call, verdict, fired(case, seed, planned, 7, dropped=3).queued_wakeups(2))
    case.assert_no_change(call, ScheduleMoved("s"))


def test_cron_advances_when_all_ticks_are_skipped(case: Case) -> None:
    seed = case.seed().cron("s", due=-5)
    case.given(seed)
    case.assert_step(
        fire_cron(case, -5, [], [], 7, 3),
        ScheduleFired("s", (), 3, 7),
        skipped(case, fired(case, seed, [], 7, dropped=3), -5),
    )


def test_future_tick_is_not_fired(case: Case) -> None:
    case.given(case.seed().cron("s", due=-5))
    case.assert_no_change(fire_cron(case, -5, [J1, J2], [-5, 1], 7), ScheduleEarly("s", 0))
    case.given(case.seed().cron("s", due=2))
    case.assert_no_change(fire_cron(case, 2, [J1], [2], 7), ScheduleEarly("s", 0))
    case.given(case.seed().schedule("s", due=2))
    case.assert_no_change(fire_interval(case, 2, J1), ScheduleEarly("s", 0))


@pytest.mark.parametrize(
    ("ticks", "tick"), [([-5, -5], 7), ([-4, -5], 7), ([-6, -5], 7), ([-5, -4], -4), ([-5], -5), ([], -5)], ids=str
)
def test_rejects_non_ascending_ticks(case: Case, ticks: list[int], tick: int) -> None:
    case.given(case.seed().cron("s", due=-5))
    case.assert_error_code(fire_cron(case, -5, [J1, J2][: len(ticks)], ticks, tick), "ERR")


def test_plan_is_required_for_cron_and_rejected_for_interval(case: Case) -> None:
    case.given(case.seed().schedule("s", due=-5))
    case.assert_error_code(fire_cron(case, -5, [J1], [-5], 7), "ERR")
    case.given(case.seed().cron("s", due=-5))
    case.assert_error_code(fire_interval(case, -5, J1), "ERR")


# --- concurrent changes -----------------------------------------------------------------------------------------------


def test_changed_schedule_is_not_fired(case: Case) -> None:
    for seed in (
        case.seed().schedule("s", due=-1),
        case.seed().schedule("s", due=3),
        case.seed().schedule("s", due=NEVER, paused=b"1"),
        case.seed().schedule("s", due=None),
    ):
        case.given(seed)
        case.assert_no_change(fire_interval(case, -2, J1), ScheduleMoved("s"))


def test_reregistered_schedule_ignores_old_tick(case: Case) -> None:
    case.given(case.seed().schedule("s", due=-1))
    case.body.run(remove_schedule(case.keys, "s"))
    case.assert_no_change(fire_interval(case, -1, J1), ScheduleGone("s"))
    case.body.run(register_schedule(case.keys, hourly))
    case.assert_no_change(fire_interval(case, -1, J1), ScheduleMoved("s"))


def test_drops_index_entry_without_record(case: Case) -> None:
    case.given(case.seed().member(case.keys.schedules, b"s", -1))
    case.assert_step(fire_interval(case, -1, J1), ScheduleGone("s"), case.seed())


# --- lanes ------------------------------------------------------------------------------------------------------------


def test_occurrences_inherit_lane_and_max_attempts(case: Case) -> None:
    seed = case.seed().schedule("s", due=-1, group=red, max_attempts=3, missed=b"all")
    case.given(seed)
    planned = [(J1, -1), (J2, 0)]
    verdict = ScheduleFired("s", tuple(Occurrence(job, tick) for job, tick in planned), 0, 1)
    case.assert_step(fire_interval(case, -1, J1, J2), verdict, fired(case, seed, planned, 1).queued_wakeups(1, 1))


def test_full_lane_pushes_no_wakeup(case: Case) -> None:
    seed = case.seed().schedule("s", due=0, group=red).in_flight(RED, 2).limit(RED, 2)
    case.given(seed)
    case.assert_step(
        fire_interval(case, 0, J1), ScheduleFired("s", (Occurrence(J1, 0),), 0, 1), fired(case, seed, [(J1, 0)], 1)
    )


def test_ticks_do_not_repeat_when_the_clock_returns_after_a_rewind(case: Case) -> None:
    case.given(case.seed().cron("s", due=-1, last_tick=-2))
    case.body.run(rewind_schedule(case.keys, "s", due_ms=case.body.at_ms(-1), next_ms=case.body.at_ms(-3)))
    verdict = case.body.run(fire_cron(case, -3, [J1, J2, J3], [-3, -2, -1], 1))
    assert isinstance(verdict, ScheduleFired)
    assert (len(verdict.occurrences), verdict.dropped) == (1, 2)


def test_corrupt_lane_leaves_the_tick_due(case: Case) -> None:
    case.given(case.seed().schedule("s", due=0, group=red).string(case.keys.lane(RED), b"foreign data"))
    case.assert_names_corrupt_key(fire_interval(case, 0, J1), case.keys.lane(RED))


# --- skipped occurrences never stall the schedule ---------------------------------------------------------------------


def test_existing_id_is_duplicate(case: Case) -> None:
    seed = case.seed().schedule("s", due=-1, missed=b"all").active(J1, 2, expires=4)
    case.given(seed)
    occurrences = (Occurrence(J1, -1, DUPLICATE), Occurrence(J2, 0), Occurrence(J2, 1, DUPLICATE))
    case.assert_step(
        fire_interval(case, -1, J1, J2),
        ScheduleFired("s", occurrences[:2], 0, 1),
        fired(case, seed, [(J2, 0)], 1, dropped=1).queued_wakeups(1),
    )
    case.body.advance(1)
    case.body.delete([case.keys.wake])
    after = skipped(case, fired(case, seed, [(J2, 0)], 2, dropped=2), 1)
    case.assert_step(fire_interval(case, 1, J2), ScheduleFired("s", occurrences[2:], 0, 2), after)


def test_corrupt_row_is_duplicate(case: Case) -> None:
    seed = case.seed().schedule("s", due=0).corrupt_row(J1)
    case.given(seed)
    verdict = ScheduleFired("s", (Occurrence(J1, 0, DUPLICATE),), 0, 1)
    case.assert_step(fire_interval(case, 0, J1), verdict, skipped(case, fired(case, seed, [], 1, dropped=1), 0))


def test_repeated_id_is_duplicate(case: Case) -> None:
    seed = case.seed().schedule("s", due=-1, missed=b"all")
    case.given(seed)
    verdict = ScheduleFired("s", (Occurrence(J1, -1), Occurrence(J1, 0, DUPLICATE)), 0, 1)
    case.assert_step(
        fire_interval(case, -1, J1, J1), verdict, fired(case, seed, [(J1, -1)], 1, dropped=1).queued_wakeups(1)
    )


def test_overlap_skips_tick_while_previous_job_is_unfinished(case: Case) -> None:
    for last in (case.seed().active(J1, 1, expires=5), case.seed().pending(J1), case.seed().scheduled(J1, 1, due=5)):
        seed = last.schedule("s", due=0, overlap=b"skip", last_id=J1, fires=1)
        case.given(seed)
        verdict = ScheduleFired("s", (Occurrence(J2, 0, OVERLAP),), 0, 1)
        case.assert_step(fire_interval(case, 0, J2), verdict, skipped(case, fired(case, seed, [], 1, dropped=1), 0))


def test_fires_again_once_previous_job_finished(case: Case) -> None:
    for last in (case.seed(), case.seed().dead(J1, 3), case.seed().fields(case.keys.job(J1), lock=b"1")):
        seed = last.schedule("s", due=0, overlap=b"skip", last_id=J1, fires=1)
        case.given(seed)
        verdict = ScheduleFired("s", (Occurrence(J2, 0),), 0, 1)
        case.assert_step(fire_interval(case, 0, J2), verdict, fired(case, seed, [(J2, 0)], 1).queued_wakeups(1))


def test_catch_up_without_overlap_fires_one_tick(case: Case) -> None:
    seed = case.seed().schedule("s", due=-2, overlap=b"skip", missed=b"all")
    case.given(seed)
    occurrences = (Occurrence(J1, -2), Occurrence(J2, -1, OVERLAP), Occurrence(J3, 0, OVERLAP))
    after = fired(case, seed, [(J1, -2)], 1, dropped=2).queued_wakeups(1)
    case.assert_step(fire_interval(case, -2, J1, J2, J3), ScheduleFired("s", occurrences, 0, 1), after)


def test_replaces_partial_row(case: Case) -> None:
    seed = case.seed().schedule("s", due=0)
    case.given(seed.copy().fields(case.keys.job(J1), lock=b"1"))
    verdict = ScheduleFired("s", (Occurrence(J1, 0),), 0, 1)
    case.assert_step(fire_interval(case, 0, J1), verdict, fired(case, seed, [(J1, 0)], 1).queued_wakeups(1))


# --- invalid input ----------------------------------------------------------------------------------------------------


def test_non_job_id_rejects_call(case: Case) -> None:
    case.given(case.seed().schedule("s", due=-1, missed=b"all"))
    call = fire_interval(case, -1, J1, J2)
    other = replace(call, args=[*call.args[:-2], b"ORD" + J2.encode()[3:], b""])
    case.assert_raises(other, ServerError, match="EMQKIND")


def test_corrupt_record_raises(case: Case) -> None:
    for fields in ({"every_ms": b"abc"}, {"missed": b"often"}, {"most": b"0"}, {"grace_ms": b"x"}, {"overlap": b"no"}):
        case.given(case.seed().schedule("s", due=0, **fields))
        case.assert_raises(fire_interval(case, 0, J1), ServerError)
    case.given(case.seed().schedule("s", due=None).string(case.keys.schedule_record("s"), b"x"))
    case.assert_wrong_type(fire_interval(case, 0, J1))


def test_invalid_counter_restarts_at_zero(case: Case) -> None:
    seed = case.seed().schedule("s", due=-1, fires=b"abc", dropped=b"-")
    case.given(seed)
    verdict = ScheduleFired("s", (Occurrence(J1, 0),), 1, 1)
    after = fired(case, seed.schedule("s", due=-1, fires=0), [(J1, 0)], 1, dropped=1).queued_wakeups(1)
    case.assert_step(fire_interval(case, -1, J1), verdict, after)


def test_rejects_wrong_number_of_ids(case: Case) -> None:
    with pytest.raises(ValidationError, match="must be 2"):
        fire_cron(case, -5, [J1], [-5, -4], 7)
    with pytest.raises(ValidationError, match="at most 1000"):
        fire_schedule(case.keys, "s", due_ms=1, jobs=[J1] * 1001)


@pytest.mark.parametrize("body", ["lua", "module"], indirect=True)
def test_server_rejects_more_than_1000_ids(case: Case) -> None:
    case.given(case.seed().schedule("s", due=0))
    call = fire_interval(case, 0, J1)
    reply = case.body.reply(replace(call, args=[*call.args, *[J2, b""] * 1000]))
    assert isinstance(reply, ErrorReply)
    case.assert_state(case.seed().schedule("s", due=0))


def test_raw_replies(case: Case) -> None:
    case.given(case.seed().schedule("s", due=0, every_ms=4 * HOUR).schedule("t", due=0))
    at = case.body.at_ms
    reply = case.body.reply(fire_interval(case, 0, J5, J6))
    assert reply == [b"fired", b"%d" % at(4), b"0", [[J5.encode(), b"%d" % at(0), b"enqueued"]]]
    case.assert_reply(fire_interval(case, 0, J6), [b"moved"])
