"""due_schedules: docs/wire.md, Schedules."""

from echomq.protocol.records import DueSchedule, DueSchedules, ScheduleCursor
from echomq.protocol.timing import Cron, DstFoldPolicy, DstGapPolicy, Every, MisfirePolicy
from echomq.protocol.transitions.firing import due_schedules
from tests.support.case import Case
from tests.support.state import HOUR, NEVER


def test_what_is_due_is_told_with_what_its_ticks_hang_on(case: Case) -> None:
    seed = case.seed().schedule("b", due=-1, every_ms=4 * HOUR, phase_ms=3, missed=b"all", most=7)
    seed.cron("a", due=-2, cron=b"30 2 * * *", zone=b"Europe/Berlin", skipped=b"skip", repeated=b"both")
    seed.schedule("c", due=0, missed=b"skip", grace_ms=5).schedule("d", due=3).schedule("e", due=NEVER, paused=b"1")
    case.given(seed)
    berlin = Cron("30 2 * * *", "Europe/Berlin", DstGapPolicy.SKIP, DstFoldPolicy.BOTH)
    told = (
        DueSchedule("a", -2, berlin, MisfirePolicy()),
        DueSchedule("b", -1, Every(4 * HOUR, 3), MisfirePolicy.all(max_catch_up=7)),
        DueSchedule("c", 0, Every(HOUR, 0), MisfirePolicy.skip(grace_ms=5)),
    )
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, told, 3))


def test_a_slice_says_that_others_are_due(case: Case) -> None:
    case.given(case.seed().schedule("a", due=-3).schedule("b", due=-2))
    answer = case.body.run(due_schedules(case.keys, limit=1))
    assert [one.name for one in answer.schedules] == ["a"]
    assert answer.next_at_ms == -2


def test_those_after_a_place_are_told_without_the_ones_before_it(case: Case) -> None:
    seed = case.seed().schedule("a", due=-3).schedule("b", due=-2).schedule("c", due=-2).schedule("d", due=-1)
    case.given(seed.schedule("e", due=7))

    def told(due: int, name: str, limit: int = 100) -> tuple[list[str], int | None]:
        place = ScheduleCursor(b"%d" % case.body.at_ms(due), name.encode())
        answer = case.body.run(due_schedules(case.keys, limit=limit, after=place))
        return [one.name for one in answer.schedules], answer.next_at_ms

    assert told(-2, "b") == (["c", "d"], 7)
    assert told(-2, "b", limit=1) == (["c"], -1)
    assert told(-2, "bb") == (["c", "d"], 7)  # whose schedule is gone
    assert told(-1, "d") == ([], 7)
    assert told(7, "e") == ([], None)
    case.assert_state(seed)


def test_without_a_next_run_there_is_none(case: Case) -> None:
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, (), None))
    case.given(case.seed().schedule("a", due=NEVER, paused=b"1"))
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, (), None))
    case.given(case.seed().schedule("a", due=5))
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, (), 5))


def test_w35_a_place_without_a_record_is_dropped_in_the_step_that_reads_it(case: Case) -> None:
    case.given(case.seed().member(case.keys.schedules, b"gone", -1).schedule("s", due=3))
    case.assert_step(due_schedules(case.keys), DueSchedules(0, (), 3), case.seed().schedule("s", due=3))


def test_rule_3_a_broken_record_is_set_aside_and_named_and_holds_nobody_up(case: Case) -> None:
    def broken(due: int) -> list[str]:
        seed.schedule("a", due=due, every_ms=b"often")
        seed.schedule("b", due=due, phase_ms=b"1.5")
        seed.schedule("c", due=due, missed=b"x")
        seed.schedule("d", due=due, max_attempts=0)
        seed.cron("e", due=due).without(case.keys.schedule_record("e"), b"zone")
        seed.schedule("f", due=due).without(case.keys.schedule_record("f"), b"template")
        seed.member(case.keys.schedules, b"g", due).string(case.keys.schedule_record("g"), b"another program's")
        return ["a", "b", "c", "d", "e", "f", "g"]

    seed = case.seed().schedule("s", due=-1)
    names = broken(-2)
    case.given(seed)
    told = (DueSchedule("s", -1, Every(HOUR, 0), MisfirePolicy()),)
    broken(NEVER)
    case.assert_step(due_schedules(case.keys), DueSchedules(0, told, None, corrupt=tuple(names)), seed)
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, told, None))


def test_a_zone_or_text_that_this_program_does_not_know_is_told_and_stays(case: Case) -> None:
    seed = case.seed().cron("a", due=-2, zone=b"Mars/Olympus").cron("b", due=-2, cron=b"at dawn").schedule("s", due=-1)
    case.given(seed)
    answer = case.body.run(due_schedules(case.keys))
    assert [one.name for one in answer.schedules] == ["s"]
    assert [name for name, _ in answer.unreadable] == ["a", "b"]
    assert "Mars/Olympus" in answer.unreadable[0][1]
    assert answer.corrupt == ()
    case.assert_state(seed)


def test_the_repeatables_of_other_speakers_that_are_due_are_counted_and_stay(case: Case) -> None:
    seed = case.seed().repeat("a", due=-1).repeat("b", due=0, every_ms=b"often").repeat("c", due=1)
    case.given(seed)
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, (), None, repeats=2))
    case.given(case.seed().schedule("s", due=-1).string(case.keys.repeat, b"another program's"))
    told = (DueSchedule("s", -1, Every(HOUR, 0), MisfirePolicy()),)
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, told, None, repeats=1))
