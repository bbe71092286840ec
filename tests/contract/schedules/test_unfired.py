"""`schedules_unfired`: the schedules whose latest tick got no job."""

from collections.abc import Callable
from typing import Any

import pytest

from echomq.protocol.call import Call
from echomq.protocol.schedules.calls import (
    fire_schedule,
    hand_over_schedule,
    list_unfired_schedules,
    pause_schedule,
    remove_schedule,
    run_schedule,
)
from tests.support.case import Case
from tests.support.jobs import J1, J2

CLEARING_CALLS: dict[str, Callable[[Case], Call[Any]]] = {
    "fire": lambda case: fire_schedule(case.keys, "s", due_ms=case.body.at_ms(-1), jobs=[J2]),
    "run": lambda case: run_schedule(case.keys, "s", J2),
    "pause": lambda case: pause_schedule(case.keys, "s"),
    "remove": lambda case: remove_schedule(case.keys, "s"),
    "hand over": lambda case: hand_over_schedule(case.keys, "s", epoch=7),
}


def unfired_key(case: Case) -> bytes:
    return case.keys.base + b"schedules_unfired"


@pytest.mark.parametrize(("stored", "expected"), [(None, -1), (-5, -5), (9, -1)])
def test_skip_keeps_the_earliest_tick(case: Case, stored: int | None, expected: int) -> None:
    seed = case.seed().pending(J1).schedule("s", due=-1, overlap=b"skip", last_id=J1).schedule("healthy", due=1)
    case.given(seed if stored is None else seed.member(unfired_key(case), b"s", stored))
    case.body.run(CLEARING_CALLS["fire"](case))
    (schedule,) = case.body.run_exact(list_unfired_schedules(case.keys)).schedules
    assert (schedule.name, schedule.unfired_since_ms) == ("s", case.body.at_ms(expected))


@pytest.mark.parametrize("name", CLEARING_CALLS)
def test_entry_is_removed(case: Case, name: str) -> None:
    case.given(case.seed().schedule("s", due=-1, source=b"shop").member(unfired_key(case), b"s", -2))
    case.body.run(CLEARING_CALLS[name](case))
    assert unfired_key(case) not in case.body.dump()


@pytest.mark.parametrize("name", CLEARING_CALLS)
def test_corrupt_key_fails_before_any_write(case: Case, name: str) -> None:
    case.given(case.seed().schedule("s", due=-1, source=b"shop").string(unfired_key(case), b"odd"))
    case.assert_names_corrupt_key(CLEARING_CALLS[name](case), unfired_key(case))
