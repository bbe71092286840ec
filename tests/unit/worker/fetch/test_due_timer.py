"""The alarm, on the loop's own clock: it says how long is left, and rings are waited for."""

import asyncio

import pytest

from echomq.worker.fetch.idle import DueTimer

HOUR_MS = 3_600_000


def left_s(alarm: DueTimer) -> int:
    assert alarm.remaining_ms is not None
    return round(alarm.remaining_ms / 1000)


@pytest.fixture
async def alarm() -> DueTimer:
    return DueTimer(lambda: None)


async def test_without_a_note_it_never_rings(alarm: DueTimer) -> None:
    assert alarm.remaining_ms is None


async def test_the_earliest_of_our_jobs_counts(alarm: DueTimer) -> None:
    for seconds in (500, 300, 400):
        alarm.add(seconds * 1000)
    assert left_s(alarm) == 300
    alarm.cancel()
    assert alarm.remaining_ms is None


async def test_an_answer_replaces_what_was_known_when_it_was_asked_for(alarm: DueTimer) -> None:
    alarm.add(100_000)
    alarm.fetch_started()
    alarm.fetch_finished(700_000)
    assert left_s(alarm) == 700
    alarm.fetch_started()
    alarm.fetch_finished(None)
    assert alarm.remaining_ms is None


async def test_what_is_noted_while_an_ask_is_on_its_way_outlives_the_answer(alarm: DueTimer) -> None:
    alarm.fetch_started()
    alarm.add(100_000)
    alarm.fetch_finished(700_000)
    assert left_s(alarm) == 100
    alarm.fetch_started()
    alarm.fetch_finished(700_000)
    assert left_s(alarm) == 700
    alarm.cancel()


async def test_an_ask_without_an_answer_forgets_nothing(alarm: DueTimer) -> None:
    alarm.add(100_000)
    alarm.fetch_started()
    alarm.add(200_000)
    alarm.fetch_started()
    assert left_s(alarm) == 100
    alarm.cancel()


async def test_it_rings_once_and_later_notes_are_forgotten_with_it() -> None:
    rung = asyncio.Event()
    rings: list[None] = []

    def ring() -> None:
        rings.append(None)
        rung.set()

    alarm = DueTimer(ring)
    alarm.fetch_started()
    alarm.fetch_finished(1)
    alarm.add(HOUR_MS)
    async with asyncio.timeout(60):
        await rung.wait()
    assert len(rings) == 1
    assert alarm.remaining_ms is None


async def test_it_knows_the_instant_itself_where_the_loop_gives_a_plain_handle(monkeypatch: pytest.MonkeyPatch) -> None:
    """As uvloop does for what is due at once."""
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "call_at", lambda _at, act: loop.call_soon(act))
    rung = asyncio.Event()
    alarm = DueTimer(rung.set)
    alarm.add(0)
    monkeypatch.undo()
    assert alarm.remaining_ms == 0
    async with asyncio.timeout(60):
        await rung.wait()
    assert alarm.remaining_ms is None
