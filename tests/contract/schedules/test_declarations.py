"""`declare`, `confirm_schedules` and `hand_over_schedule`: which code defines a schedule, and where."""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from echomq.protocol import NewSchedule, ScheduleGone
from echomq.protocol.declarations.calls import declare
from echomq.protocol.declarations.records import Declared, InEffect
from echomq.protocol.schedules.calls import (
    confirm_schedules,
    due_schedules,
    fire_schedule,
    get_schedule,
    hand_over_schedule,
    list_schedules,
    register_schedule,
    remove_schedule,
)
from echomq.protocol.schedules.records import ScheduleChange, ScheduleRegistered, ScheduleVersion, StoredSchedule
from echomq.protocol.timing.triggers import Every
from tests.support.case import Case
from tests.support.state import HOUR, Entry

HOURLY = NewSchedule(name="s", trigger=Every.from_ms(HOUR), payload=b"", source="app")
NAMES = [f"s{number}" for number in range(20)]


def renew(case: Case, version: str, worker: str = "w", ttl_ms: int | None = HOUR) -> InEffect | None:
    declared = [Declared("subject", version, f"at-{version}")]
    return case.body.run(declare(None, declared, worker_id=worker, ttl_ms=ttl_ms))[0]


def register(case: Case, name: str, epoch: int, state: bytes = b"") -> ScheduleChange:
    schedule = replace(HOURLY, name=name, version=ScheduleVersion("v1", epoch, state))
    verdict = case.body.run(register_schedule(case.keys, schedule))
    assert isinstance(verdict, ScheduleRegistered)
    return verdict.change


def read(case: Case, name: str) -> StoredSchedule:
    stored = case.body.run(get_schedule(case.keys, name))
    assert isinstance(stored, StoredSchedule)
    return stored


def confirm(case: Case, names: Sequence[str] = NAMES) -> list[str]:
    return case.body.run(confirm_schedules(case.keys, dict.fromkeys(names, "v1")))


def confirm_registered(case: Case) -> None:
    for name in NAMES:
        register(case, name, 1)
    assert confirm(case) == confirm(case) == []


def is_undeclared(case: Case, name: str) -> bool:
    page = case.body.run_exact(list_schedules(case.keys))
    return next(schedule for schedule in page.schedules if schedule.name == name).is_undeclared(page.now_ms)


def test_new_release_holds_a_subject_until_its_last_worker_withdraws(case: Case) -> None:
    old, new = renew(case, "v1"), renew(case, "v2", "first")
    assert old is not None
    assert new is not None
    assert (new.version, new.previous_location, new.epoch > old.epoch) == ("v2", "at-v1", True)
    assert renew(case, "v2", "second") == renew(case, "v1") == new
    renew(case, "v2", "first", ttl_ms=0)
    assert renew(case, "v1") == new
    renew(case, "v2", "second", ttl_ms=0)
    back = renew(case, "v1")
    assert back is not None
    assert (back.version, back.previous_location, back.epoch > new.epoch) == ("v1", "at-v2", True)


def test_release_does_not_become_new_by_restarting(case: Case) -> None:
    renew(case, "v1")
    new = renew(case, "v2")
    renew(case, "v1", ttl_ms=0)
    assert renew(case, "v1", "replacement") == new


def test_reading_takes_nothing_over(case: Case) -> None:
    assert renew(case, "v1", ttl_ms=None) is None
    case.assert_state({})
    held = renew(case, "v1")
    assert renew(case, "v2", ttl_ms=None) == held


def test_confirm_reports_outdated_schedules_and_marks_the_others_as_declared(case: Case) -> None:
    seed = case.seed()
    for name, version in (("current", b"v2"), ("old", b"v1")):
        seed.schedule(name, due=1, source=b"app", version=version, declared_at=-5)
    case.given(seed)
    versions = dict.fromkeys(("current", "old", "missing"), "v2")
    assert case.body.run(confirm_schedules(case.keys, versions)) == ["old", "missing"]
    assert [is_undeclared(case, name) for name in ("current", "old")] == [False, True]


def test_confirming_keeps_schedules_declared_until_their_last_worker_stops(case: Case) -> None:
    confirm_registered(case)
    assert confirm(case, NAMES[:2]) == []  # A worker that has only some of the schedules, and then stops.
    for _ in range(2):
        case.body.advance(1)
        assert all(is_undeclared(case, name) for name in NAMES)
        assert confirm(case) == []
        assert not any(is_undeclared(case, name) for name in NAMES)
    case.body.advance(1)
    assert confirm(case, NAMES[1:]) == []
    assert [name for name in NAMES if is_undeclared(case, name)] == NAMES[:1]


@pytest.mark.parametrize("is_moved", [False, True])
def test_confirmations_are_deleted_with_the_last_schedule(case: Case, is_moved: bool) -> None:
    confirm_registered(case)
    for name in NAMES:
        assert any(key.endswith(b":schedules_confirmed") for key in case.body.dump())
        case.body.run(hand_over_schedule(case.keys, name, epoch=2) if is_moved else remove_schedule(case.keys, name))
    assert not any(b":schedules_" in key for key in case.body.dump())


@pytest.mark.parametrize("is_fired", [False, True])
def test_confirmations_are_deleted_if_the_last_record_is_evicted(case: Case, is_fired: bool) -> None:
    register(case, "s", 1)
    assert confirm(case, ["s"]) == []
    case.body.delete([case.keys.schedule_record("s")])
    case.body.advance(2)
    case.body.run(fire_schedule(case.keys, "s", due_ms=0, jobs=[]) if is_fired else due_schedules(case.keys))
    assert not any(b":schedules" in key for key in case.body.dump())


@pytest.mark.parametrize("change", ["removed", "moved", "other version", "no version", "recreated", "evicted"])
def test_change_to_a_confirmed_schedule_is_reported_at_once(case: Case, change: str) -> None:
    confirm_registered(case)
    name, run = NAMES[3], case.body.run
    if change in ("removed", "recreated"):
        run(remove_schedule(case.keys, name))
    if change == "moved":
        run(hand_over_schedule(case.keys, name, epoch=2))
    elif change == "evicted":
        case.body.delete([case.keys.schedule_record(name)])
    elif change == "recreated":
        run(register_schedule(case.keys, replace(HOURLY, name=name, source=None)))
    elif change != "removed":
        version = ScheduleVersion("v2", 2, b"") if change == "other version" else None
        run(register_schedule(case.keys, replace(HOURLY, name=name, version=version)))
    assert confirm(case) == confirm(case) == [name]


def test_confirm_samples_the_records_of_a_checked_batch(case: Case) -> None:
    register(case, "s", 1)
    assert confirm(case, ["s"]) == []
    record = case.keys.schedule_record("s")
    fields = case.body.dump()[record].value
    assert isinstance(fields, dict)
    case.body.load({record: Entry("hash", {**fields, b"version": b"v2"})})
    assert confirm(case, ["s"]) == ["s"]


def test_schedule_that_is_overwritten_at_run_time_stays_confirmed(case: Case) -> None:
    confirm_registered(case)
    case.body.run(register_schedule(case.keys, replace(HOURLY, name=NAMES[0], source=None, payload=b"other")))
    assert confirm(case) == []
    assert read(case, NAMES[0]).declared_at_ms is None


def test_handover_keeps_an_overdue_run_and_fences_older_declarations(case: Case) -> None:
    case.given(case.seed().schedule("s", due=-2, source=b"app", epoch=b"1", fires=b"4"))
    before = read(case, "s")
    state = case.body.run(hand_over_schedule(case.keys, "s", epoch=2))
    assert case.body.run(hand_over_schedule(case.keys, "s", epoch=2)) == state
    assert register(case, "s", 1) is ScheduleChange.SUPERSEDED
    assert case.body.run(get_schedule(case.keys, "s")) == ScheduleGone("s")
    assert [register(case, "t", 2, state) for _ in range(2)] == [ScheduleChange.MOVED, ScheduleChange.KEPT]
    after = read(case, "t")
    assert (after.next_at_ms, after.trigger, after.fires) == (before.next_at_ms, before.trigger, 4)


def test_late_handover_leaves_a_schedule_that_has_returned(case: Case) -> None:
    register(case, "s", 3)
    case.assert_no_change(hand_over_schedule(case.keys, "s", epoch=2), b"")


def test_later_change_forgets_the_previous_location(case: Case) -> None:
    """Another schedule may be there by then."""
    renew(case, "v1")
    renew(case, "v2")
    (changed,) = case.body.run(declare(None, [Declared("subject", "v3", "at-v2")], worker_id="w", ttl_ms=HOUR))
    assert changed is not None
    assert (changed.version, changed.previous_location) == ("v3", "")
