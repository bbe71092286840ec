"""`list_schedules` and `get_schedule`: read stored schedules."""

from echomq.protocol import ScheduleGone
from echomq.protocol.call import Arg
from echomq.protocol.schedules.calls import get_schedule, list_schedules
from echomq.protocol.schedules.records import SchedulePage, StoredSchedule
from echomq.protocol.timing.misfire import MisfirePolicy
from echomq.protocol.timing.triggers import Cron, Every
from tests.support.case import Case
from tests.support.jobs import J1
from tests.support.state import HOUR, NEVER


def stored(name: str, due: int | None) -> StoredSchedule:
    return StoredSchedule(name=name, next_at_ms=due, trigger=Every.from_ms(HOUR, 0), payload=b"p")


def test_orders_by_next_run_with_paused_last(case: Case) -> None:
    case.given(
        case.seed()
        .schedule("a", due=NEVER, paused=b"1")
        .schedule("b", due=4)
        .schedule("c", due=-1)
        .schedule("d", due=4)
    )
    paused = StoredSchedule(name="a", next_at_ms=None, trigger=Every.from_ms(HOUR, 0), payload=b"p", paused=True)
    page = SchedulePage((stored("c", -1), stored("b", 4), stored("d", 4), paused), 0, None)
    case.assert_no_change(list_schedules(case.keys), page)


def test_returns_all_stored_fields(case: Case) -> None:
    options: dict[str, bytes | int] = {
        "group": b"red",
        "max_attempts": 3,
        "missed": b"all",
        "grace_ms": 5,
        "most": 7,
        "overlap": b"skip",
    }
    last: dict[str, Arg] = {"fires": 9, "dropped": 2, "last_id": J1, "last_tick": -3, "last_at": -2}
    case.given(case.seed().cron("s", due=4, zone=b"Europe/Berlin", template=b"\xff", **options, **last))
    expected = StoredSchedule(
        name="s",
        next_at_ms=4,
        trigger=Cron("0 * * * *", "Europe/Berlin"),
        payload=b"\xff",
        lane="red",
        max_attempts=3,
        misfire=MisfirePolicy(MisfirePolicy.all().mode, 5, 7),
        overlaps=False,
        fires=9,
        skipped=2,
        last_job_id=J1,
        last_tick_ms=-3,
        last_at_ms=-2,
    )
    case.assert_no_change(get_schedule(case.keys, "s"), expected)
    case.assert_no_change(list_schedules(case.keys), SchedulePage((expected,), 0, None))


def test_pagination_returns_each_schedule_once(case: Case) -> None:
    seed = case.seed()
    names = [f"s{number:02}" for number in range(25)]
    for number, name in enumerate(names):
        seed.schedule(name, due=NEVER if number % 5 == 0 else number % 3)
    case.given(seed)
    seen: list[str] = []
    after = None
    for _ in range(25):
        page = case.body.run_exact(list_schedules(case.keys, limit=4, after=after))
        seen += [item.name for item in page.schedules]
        after = page.after
        if after is None:
            break
    assert sorted(seen) == names
    assert seen == sorted(names, key=lambda name: (seed.zsets[case.keys.schedules][name.encode()], name))


def test_page_ends_after_1_mib_of_templates(case: Case) -> None:
    big = b"x" * 400_000
    case.given(case.seed().schedule("a", due=1, template=big * 4).schedule("b", due=2, template=big))
    page = case.body.run_exact(list_schedules(case.keys))
    assert [item.name for item in page.schedules] == ["a"]
    assert page.after is not None
    page = case.body.run_exact(list_schedules(case.keys, after=page.after))
    assert [item.name for item in page.schedules] == ["b"]
    assert page.after is None


def test_corrupt_record_is_returned_with_error(case: Case) -> None:
    seed = case.seed().schedule("a", due=1, every_ms=b"often").cron("b", due=2, zone=b"Mars/Olympus")
    seed.schedule("c", due=3, missed=b"x", last_at=b"soon").member(case.keys.schedules, b"d", 4)
    seed.member(case.keys.schedules, b"e", 5).string(case.keys.schedule_record("e"), b"foreign data")
    case.given(seed)
    page = case.body.run_exact(list_schedules(case.keys))
    faults = {item.name: item.error or "" for item in page.schedules}
    assert list(faults) == ["a", "b", "c", "d", "e"]
    assert all(faults.values())
    assert "Mars/Olympus" in faults["b"]
    assert "misfire policy" in faults["c"]
    assert page.schedules[2].trigger == Every.from_ms(HOUR, case.body.at_ms(0))


def test_get_schedule_requires_record(case: Case) -> None:
    case.given(case.seed().member(case.keys.schedules, b"s", 4))
    case.assert_no_change(get_schedule(case.keys, "s"), ScheduleGone("s"))
    case.given(case.seed().schedule("s", due=None))
    case.assert_no_change(get_schedule(case.keys, "s"), stored("s", None))


def test_next_runs_start_at_stored_next_run() -> None:
    hourly = StoredSchedule(name="s", next_at_ms=7 * HOUR, trigger=Every.from_ms(HOUR, 0), payload=b"")
    assert hourly.next_runs() == tuple(hour * HOUR for hour in range(7, 12))
    assert hourly.next_runs(1) == (7 * HOUR,)
    daily = StoredSchedule(name="s", next_at_ms=24 * HOUR, trigger=Cron("@daily"), payload=b"")
    assert daily.next_runs(3) == (24 * HOUR, 48 * HOUR, 72 * HOUR)
    assert StoredSchedule(name="s", next_at_ms=None, trigger=Cron("@daily"), payload=b"").next_runs() == ()
