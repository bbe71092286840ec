"""`gdrain`: delete the waiting jobs of one lane."""

import pytest

from echomq._utils.errors import WrongTypeError
from echomq.errors import ValidationError
from echomq.protocol.lanes.calls import gdrain
from echomq.protocol.records import Drained
from tests.support.base_protocol import without_extensions
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, J5, RED
from tests.support.state import make_job_id

red, blue = RED.encode(), BLUE.encode()


def test_deletes_only_waiting_jobs_of_lane(case: Case) -> None:
    row = case.keys.job(J1)
    seed = case.seed().pending(J3, group=blue).pending(J4).active(J5, 1, expires=1, group=red).in_flight(RED, 1)
    seed.limit(RED, 5).weight(RED, 2)
    full = seed.copy().pending(J1, group=red).pending(J2, group=red).list_items(row + b":logs", b"a")
    full.remaining_children(J1, 1).fields(row + b":processed", x=b"1").string(row + b":lock", b"1", ttl=1)
    case.given(full.ring(RED, BLUE))
    case.assert_step(gdrain(case.keys, RED), Drained(2, more=False), seed)
    case.assert_no_change(gdrain(case.keys, RED), Drained(0, more=False))


def test_emptied_lane_leaves_index(case: Case) -> None:
    case.given(case.seed().pending(J1, group=red))
    case.assert_step(gdrain(case.keys, RED), Drained(1, more=False), case.seed())


def test_paused_lane_stays_paused(case: Case) -> None:
    case.given(case.seed().pending(J1, group=red).paused_lanes(RED))
    case.assert_step(gdrain(case.keys, RED), Drained(1, more=False), case.seed().paused_lanes(RED))


def test_deletes_oldest_first_in_batches(case: Case) -> None:
    seed = case.seed().pending(J1, group=red).pending(J2, group=red).pending(J3, group=red)
    case.given(seed)
    case.assert_step(gdrain(case.keys, RED, limit=2), Drained(2, more=True), seed.copy().delete_job(J1).delete_job(J2))
    case.assert_step(gdrain(case.keys, RED, limit=2), Drained(1, more=False), case.seed())
    many = case.seed()
    for number in range(1, 1201):
        many.pending(make_job_id(number), group=red)
    case.given(many)
    case.assert_reply(without_extensions(gdrain(case.keys, RED), case.keys), 1000)


def test_deletes_ghosts_and_corrupt_rows(case: Case) -> None:
    lane = case.keys.lane(RED)
    case.given(case.seed().member(lane, J1, 0).pending(J2, group=red).corrupt_row(J2).pending(J3, group=red))
    case.assert_step(gdrain(case.keys, RED), Drained(3, more=False), case.seed())


@pytest.mark.parametrize("limit", [0, 1001])
def test_rejects_limit_out_of_range(case: Case, limit: int) -> None:
    with pytest.raises(ValidationError):
        gdrain(case.keys, RED, limit=limit)


def test_wrong_key_type_changes_nothing(case: Case) -> None:
    for key in (case.keys.lane(RED), case.keys.ring):
        case.given(case.seed().pending(J1, group=red).delete_key(key).string(key, b"x"))
        case.assert_raises(gdrain(case.keys, RED), WrongTypeError)
