"""`take`: lanes share worker time. The tests report run times themselves, so the results are exact."""

import itertools
import re
from collections import Counter
from pathlib import Path
from random import Random
from typing import cast

import pytest

from echomq.protocol import Completion
from echomq.protocol.ack.calls import complete_many, release
from echomq.protocol.claim.calls import gclaim, take
from echomq.protocol.claim.records import TimeReport
from echomq.protocol.enqueue.calls import enqueue_many
from echomq.protocol.enqueue.records import NewJob
from echomq.protocol.lanes.calls import glimit, gpause, gresume, gweight
from tests.contract.claim.helpers import run_take
from tests.support.case import Case, with_args
from tests.support.state import HOUR, Entry, make_job_id


class Tenants:
    """A producer and a worker. The lane `-` is the flat set, and a job takes 100 ms unless `run_ms` has its lane."""

    def __init__(self, case: Case, **run_ms: int) -> None:
        case.given(case.seed())
        self._case, self._run_ms = case, run_ms
        self._numbers = itertools.count(1)
        self.reports: list[TimeReport] = []

    def enqueue(self, *lanes: str, count: int = 1) -> None:
        jobs = [NewJob(make_job_id(next(self._numbers)), b"", lane=lane.strip("-") or None) for lane in lanes * count]
        self._case.body.run(enqueue_many(self._case.keys, jobs))

    def work(self, fetches: int, size: int = 1) -> str:
        """Take and complete jobs, and return the initials of their lanes."""
        order = ""
        for _ in range(fetches):
            taken, self.reports = run_take(self._case, size, reports=self.reports), []
            for job, charge_ms in zip(taken.jobs, taken.charges_ms, strict=False):
                run_ms = self._run_ms.get((job.lane or "-")[0], 100)
                self.reports.append(TimeReport(job.lane, run_ms - charge_ms, run_ms))
            if finished := [Completion(job.job_id, job.token) for job in taken.jobs]:
                self._case.body.run(complete_many(self._case.keys, finished))
            order += "".join((job.lane or "-")[0] for job in taken.jobs)
        return order

    def release_next(self) -> str | None:
        """Take a job and release it without running it, and return its lane."""
        taken = run_take(self._case, 1, reports=self.reports)
        (job,), (charge_ms,) = taken.jobs, taken.charges_ms
        self._case.body.run(release(self._case.keys, job.job_id, job.token, unstarted=True))
        self.reports = [TimeReport(job.lane, 1 - charge_ms)]
        return job.lane


def has_share(case: Case) -> bool:
    return any(key.startswith(case.keys.share) for key in case.body.dump())


@pytest.mark.parametrize("fast", ["f", "-"])
def test_lanes_get_equal_time(case: Case, fast: str) -> None:
    tenants = Tenants(case, s=400)
    tenants.enqueue("s", fast, count=15)
    assert tenants.work(15) == ("s" + fast * 4) * 3


@pytest.mark.parametrize("limit", [1, 100])
def test_weights_divide_time_whatever_the_job_lengths(case: Case, limit: int) -> None:
    tenants = Tenants(case, a=600)
    case.body.run(gweight(case.keys, "a", 3))
    case.body.run(glimit(case.keys, "a", limit))
    tenants.enqueue("a", "b", count=15)
    assert Counter(tenants.work(15)) == {"a": 5, "b": 10}


def test_documented_example(case: Case) -> None:
    page = (Path(__file__).parents[3] / "docs/protocol/claiming.md").read_text(encoding="utf-8")
    Tenants(case).enqueue("slow", "fast", count=9)
    rows, reports = [], list[TimeReport]()
    for number in range(1, 7):
        taken = run_take(case, 1, reports=reports)
        (job,), (charge_ms,) = taken.jobs, taken.charges_ms
        accounts = cast("dict[bytes, bytes]", case.body.dump()[case.keys.share].value)
        slow_ms, fast_ms = (int(accounts[lane].split()[0]) // 1000 for lane in (b"slow", b"fast"))
        sent = "".join(f"`{it.correction_ms} {it.run_ms} {it.lane}`" for it in reports) or "Nothing"
        rows.append(f"| {number} | {sent} | `{job.lane}` | {charge_ms} | {slow_ms} | {fast_ms} |")
        case.body.run(complete_many(case.keys, [Completion(job.job_id, job.token)]))
        run_ms = 400 if job.lane == "slow" else 100
        reports = [TimeReport(job.lane, run_ms - charge_ms, run_ms)] if run_ms != charge_ms else []
    assert rows == re.findall(r"^\| \d \|.*", page, re.MULTILINE)


def test_short_jobs_are_served_for_20_ms_in_a_row(case: Case) -> None:
    tenants = Tenants(case, a=5, b=5)
    tenants.enqueue("a", "b", count=15)
    assert tenants.work(2) + tenants.work(1, size=12) == "ab" + "aaaabbbbaaaa"


def test_estimate_follows_the_run_times_up_to_five_seconds(case: Case) -> None:
    Tenants(case).enqueue("a", count=9)
    charges = [run_take(case, 1, reports=[TimeReport("a", 0, ms)]).charges_ms for ms in (0, HOUR, 1000, 0)]
    assert charges == [(1000,), (5000,), (4000,), (4000,)]


def test_new_lanes_go_first_in_order_but_have_no_credit(case: Case) -> None:
    tenants = Tenants(case)
    tenants.enqueue("a", count=20)
    tenants.work(8)
    tenants.enqueue("z", "b", count=9)
    assert tenants.work(8) == "zbazbazb"


def test_lane_keeps_its_debt_while_it_is_empty_or_paused(case: Case) -> None:
    tenants = Tenants(case, s=650)
    tenants.enqueue("s")
    tenants.enqueue("-", count=20)
    assert tenants.work(3) == "s--"
    tenants.enqueue("s")
    assert tenants.work(1) == "-"
    case.body.run(gpause(case.keys, "s"))
    assert tenants.work(1) == "-"
    case.body.run(gresume(case.keys, "s"))
    assert tenants.work(4) == "---s"


def test_occasional_short_job_does_not_wait_for_a_round_of_long_ones(case: Case) -> None:
    tenants = Tenants(case, s=3000)
    tenants.enqueue(*(f"s{number}" for number in range(6)), count=3)
    tenants.work(7)
    for _ in range(4):
        tenants.enqueue("f")
        assert tenants.work(2) == "fs"


def test_endless_new_lanes_do_not_starve_the_others(case: Case) -> None:
    tenants = Tenants(case)
    tenants.enqueue("a", "-", count=5)
    order = tenants.work(2)
    for number in range(25):
        tenants.enqueue(f"n{number}")
        order += tenants.work(1)
    assert order.replace("n", "") == "a-a-"


def test_new_lanes_whose_jobs_are_released_do_not_starve_the_others(case: Case) -> None:
    tenants = Tenants(case)
    tenants.enqueue("a", count=9)
    tenants.work(3)
    tenants.enqueue("x", "y", "z")
    assert "a" in [tenants.release_next() for _ in range(15)]


def test_time_used_while_no_other_lane_waited_is_not_a_debt(case: Case) -> None:
    tenants = Tenants(case)
    tenants.enqueue("a", count=9)
    tenants.work(1)
    wakeups = case.queued_wakeups()
    assert run_take(case, 0, reports=[TimeReport("a", HOUR, HOUR)]).jobs == ()
    assert case.queued_wakeups() == wakeups
    tenants.enqueue("b", count=9)
    assert tenants.work(2) == "ba"


def test_share_only_exists_while_lanes_compete(case: Case) -> None:
    tenants = Tenants(case)
    tenants.enqueue("a", "b", "-")
    assert (tenants.work(1, size=3), tenants.reports, has_share(case)) == ("ab-", [], False)
    tenants.enqueue("a", "b")
    assert (tenants.work(1), has_share(case)) == ("a", True)
    assert (tenants.work(1), has_share(case)) == ("b", False)
    tenants.enqueue("a", *"-" * 9)
    assert (tenants.work(5), has_share(case)) == ("a----", False)


@pytest.mark.parametrize("name", ["share", "share_line", "share_idle"])
def test_corrupt_key_fails_the_claim_and_deleting_it_strands_no_lane(case: Case, name: str) -> None:
    tenants, key = Tenants(case), getattr(case.keys, name)
    tenants.enqueue(*"abbccc")
    order = tenants.work(2)
    case.body.delete([key])
    case.body.load({key: Entry("string", b"x")})
    case.assert_names_corrupt_key(take(case.keys, lease_ms=HOUR, size=3), key)
    case.body.delete([key])
    assert (sorted(order + tenants.work(4)), has_share(case)) == (list("abbccc"), False)


@pytest.mark.slow
def test_long_ring_stays_exact_while_others_rotate_and_shorten_it(case: Case) -> None:
    tenants, rng, keys = Tenants(case), Random(1), case.keys
    lanes = [f"t{number}" for number in range(150)]
    tenants.enqueue(*lanes, count=2)
    tenants.work(1, size=150)
    tenants.reports = [TimeReport(lane, rng.randrange(1000)) for lane in lanes]
    for number in range(12):
        tenants.enqueue(f"n{number}", count=2)
        for _ in range(3):
            case.body.run(gclaim(keys, lease_ms=HOUR))
        case.body.run(gpause(keys, paused := rng.choice(lanes)))
        tenants.work(1, size=7)
        case.body.run(gresume(keys, paused))
        lanes.append(f"n{number}")
    state = case.body.dump()
    assert Counter(state[keys.ring].value) == {lane.encode(): 1 for lane in lanes if keys.lane(lane) in state}
    tenants.work(3, size=100)
    assert not {keys.ring, keys.share, *map(keys.lane, lanes)} & case.body.dump().keys()


@pytest.mark.parametrize(
    "reports", [b"1 1 a", b"x 1 a\n", b"1 -1 a\n", b"9" * 13 + b" 1 a\n", b"1 1 a\n" * 1001], ids=range(5)
)
def test_rejects_malformed_reports(case: Case, reports: bytes) -> None:
    Tenants(case).enqueue("a", "b")
    call = take(case.keys, lease_ms=HOUR, size=1, prefetch=True)
    case.assert_error_code(with_args(call, *call.args, reports), "ERR")
