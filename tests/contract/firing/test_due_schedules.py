"""`due_schedules`: list the schedules that should fire."""

from echomq.protocol.schedules.calls import due_schedules
from echomq.protocol.schedules.records import DueSchedule, DueSchedules, ScheduleCursor
from echomq.protocol.timing.misfire import MisfirePolicy
from echomq.protocol.timing.triggers import Cron, DstFoldPolicy, DstGapPolicy, Every
from tests.support.case import Case
from tests.support.state import HOUR, NEVER


def test_returns_due_schedules_with_triggers(case: Case) -> None:
    seed = case.seed().schedule("b", due=-1, every_ms=4 * HOUR, phase_ms=3, missed=b"all", most=7)
    seed.cron("a", due=-2, cron=b"30 2 * * *", zone=b"Europe/Berlin", skipped=b"skip", repeated=b"both")
    seed.schedule("c", due=0, missed=b"skip", grace_ms=5).schedule("d", due=3).schedule("e", due=NEVER, paused=b"1")
    case.given(seed)
    berlin = Cron("30 2 * * *", "Europe/Berlin", DstGapPolicy.SKIP, DstFoldPolicy.BOTH)
    expected = (
        DueSchedule("a", -2, berlin, MisfirePolicy()),
        DueSchedule("b", -1, Every.from_ms(4 * HOUR, 3), MisfirePolicy.all(max_catch_up=7)),
        DueSchedule("c", 0, Every.from_ms(HOUR, 0), MisfirePolicy.skip(grace=0.005)),
    )
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, expected, 3))


def test_truncated_page_reports_next_due_time(case: Case) -> None:
    case.given(case.seed().schedule("a", due=-3).schedule("b", due=-2))
    verdict = case.body.run(due_schedules(case.keys, limit=1))
    assert [item.name for item in verdict.schedules] == ["a"]
    assert verdict.next_at_ms == -2


def test_resumes_after_cursor(case: Case) -> None:
    seed = case.seed().schedule("a", due=-3).schedule("b", due=-2).schedule("c", due=-2).schedule("d", due=-1)
    case.given(seed.schedule("e", due=7))

    def page_after(due: int, name: str, limit: int = 100) -> tuple[list[str], int | None]:
        cursor = ScheduleCursor(b"%d" % case.body.at_ms(due), name.encode())
        verdict = case.body.run(due_schedules(case.keys, limit=limit, after=cursor))
        return [item.name for item in verdict.schedules], verdict.next_at_ms

    assert page_after(-2, "b") == (["c", "d"], 7)
    assert page_after(-2, "b", limit=1) == (["c"], -1)
    assert page_after(-2, "bb") == (["c", "d"], 7)  # The cursor's schedule was removed.
    assert page_after(-1, "d") == ([], 7)
    assert page_after(7, "e") == ([], None)
    case.assert_state(seed)


def test_next_run_is_none_without_active_schedules(case: Case) -> None:
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, (), None))
    case.given(case.seed().schedule("a", due=NEVER, paused=b"1"))
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, (), None))
    case.given(case.seed().schedule("a", due=5))
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, (), 5))


def test_drops_index_entry_without_record(case: Case) -> None:
    case.given(case.seed().member(case.keys.schedules, b"gone", -1).schedule("s", due=3))
    case.assert_step(due_schedules(case.keys), DueSchedules(0, (), 3), case.seed().schedule("s", due=3))


def test_corrupt_record_is_reported_and_disabled(case: Case) -> None:
    def add_corrupt(due: int) -> list[str]:
        seed.schedule("a", due=due, every_ms=b"often")
        seed.schedule("b", due=due, phase_ms=b"1.5")
        seed.schedule("c", due=due, missed=b"x")
        seed.schedule("d", due=due, max_attempts=0)
        seed.cron("e", due=due).without(case.keys.schedule_record("e"), b"zone")
        seed.schedule("f", due=due).without(case.keys.schedule_record("f"), b"template")
        seed.member(case.keys.schedules, b"g", due).string(case.keys.schedule_record("g"), b"foreign data")
        return ["a", "b", "c", "d", "e", "f", "g"]

    seed = case.seed().schedule("s", due=-1)
    names = add_corrupt(-2)
    case.given(seed)
    expected = (DueSchedule("s", -1, Every.from_ms(HOUR, 0), MisfirePolicy()),)
    for name in add_corrupt(NEVER):
        seed.member(case.keys.schedules + b"_unfired", name.encode(), -2)
    case.assert_step(due_schedules(case.keys), DueSchedules(0, expected, None, corrupt=tuple(names)), seed)
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, expected, None))


def test_unknown_timezone_or_expression_is_reported_and_kept(case: Case) -> None:
    seed = case.seed().cron("a", due=-2, zone=b"Mars/Olympus").cron("b", due=-2, cron=b"at dawn").schedule("s", due=-1)
    case.given(seed)
    verdict = case.body.run(due_schedules(case.keys))
    assert [item.name for item in verdict.schedules] == ["s"]
    assert [name for name, _ in verdict.unreadable] == ["a", "b"]
    assert "Mars/Olympus" in verdict.unreadable[0][1]
    assert verdict.corrupt == ()
    case.assert_state(seed)


def test_counts_due_repeatable_jobs(case: Case) -> None:
    seed = case.seed().repeat("a", due=-1).repeat("b", due=0, every_ms=b"often").repeat("c", due=1)
    case.given(seed)
    case.assert_no_change(due_schedules(case.keys), DueSchedules(0, (), None, repeats=2))
