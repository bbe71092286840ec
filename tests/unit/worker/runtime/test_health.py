"""Who is well and who is not, and how that is told."""

import json
from collections.abc import Sequence
from dataclasses import replace

import pytest

from echomq.worker.runtime.health import HealthReport, Watchdog, build_response
from echomq.worker.stats import ConsumerHealth


def vitals(asked_ms: int, *, has_room: bool = True, queue: str = "mail", crash: str = "") -> ConsumerHealth:
    return ConsumerHealth(
        queue=queue,
        last_fetch_ms=asked_ms,
        last_successful_fetch_ms=0,
        has_capacity=has_room,
        is_idle=False,
        crash=crash,
    )


def test_a_worker_that_has_room_and_does_not_ask_is_dead() -> None:
    dog = Watchdog(stall_ms=30_000)
    assert not dog.look([vitals(1_000)], 1_000)
    assert not dog.look([vitals(1_000)], 31_000)
    assert dog.look([vitals(1_000)], 31_001) == "queue mail: no jobs were asked for in 30 s, though there is room"
    assert not dog.look([vitals(31_002)], 31_002)


def test_a_worker_whose_slots_are_taken_is_well_however_long_that_lasts() -> None:
    dog = Watchdog(stall_ms=30_000)
    for now_ms in range(1_000, 200_000, 1_000):
        assert not dog.look([vitals(1_000, has_room=False)], now_ms)
    assert not dog.look([vitals(1_000)], 200_000)  # a slot has become free just now
    assert dog.look([vitals(1_000)], 229_001)


def test_a_worker_whose_slots_all_stay_stuck_is_dead() -> None:
    dog = Watchdog(stall_ms=30_000)
    both = [replace(vitals(1_000, has_room=False, queue=queue), stuck=1, slots=2) for queue in ("mail", "bills")]
    assert not dog.look(both, 1_000)
    assert not dog.look(both, 31_000)
    assert "given up and does not end" in dog.look(both, 31_001)
    assert not dog.look([both[0], replace(both[1], stuck=0)], 32_000)
    assert not dog.look(both, 33_000)


def test_a_worker_that_never_asked_gets_its_time() -> None:
    dog = Watchdog(stall_ms=30_000)
    assert not dog.look([vitals(0)], 9_000_000)
    assert dog.look([vitals(0)], 9_030_001)


def test_each_queue_is_judged_and_a_crash_at_once() -> None:
    dog = Watchdog(stall_ms=30_000)
    both = [vitals(1_000, queue="mail"), vitals(1_000, queue="bills")]
    assert not dog.look(both, 1_000)
    assert "queue bills" in dog.look([vitals(40_000, queue="mail"), both[1]], 40_000)
    assert "crashed: boom" in dog.look([vitals(40_000, crash="boom"), both[1]], 40_000)


async def told(request: str, *pulses: HealthReport) -> tuple[int, dict[str, object]]:
    async def ask() -> Sequence[HealthReport]:
        return pulses

    head, _, body = (await build_response(request.encode(), ask)).partition(b"\r\n\r\n")
    assert f"Content-Length: {len(body)}".encode() in head or not body
    return int(head.split()[1]), json.loads(body or b"{}")


WELL = HealthReport(pid=1, running=3, counts={"completed": 2})
DEAD = HealthReport(pid=2, why_dead="it hangs", counts={"completed": 5})
UNREADY = HealthReport(pid=3, why_unready="no link")


@pytest.mark.parametrize(
    ("path", "pulses", "status", "why"),
    [
        ("/live", [WELL], 200, []),
        ("/ready?verbose", [WELL], 200, []),
        ("/live", [WELL, DEAD], 503, ["it hangs"]),
        ("/ready", [WELL, DEAD], 503, ["it hangs"]),
        ("/live", [UNREADY], 200, []),
        ("/ready", [UNREADY], 503, ["no link"]),
        ("/ready", [UNREADY, WELL], 200, []),
    ],
)
async def test_what_is_told(path: str, pulses: list[HealthReport], status: int, why: list[str]) -> None:
    found, said = await told(f"GET {path} HTTP/1.1\r\n\r\n", *pulses)
    assert (found, said["why"], said["ok"]) == (status, why, status == 200)
    assert said["counts"] == ({"completed": 7} if DEAD in pulses else {"completed": 2} if WELL in pulses else {})


async def test_what_is_no_question_is_no_answer() -> None:
    assert (await told("GET / HTTP/1.1\r\n\r\n", WELL))[0] == 404
    assert (await told("POST /live HTTP/1.1\r\n\r\n", WELL))[0] == 405
    assert (await told("\r\n\r\n", WELL))[0] == 404
    assert await told("HEAD /live HTTP/1.0\r\n\r\n", DEAD) == (503, {})
