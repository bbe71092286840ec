"""Appending to, reading, expiring and dropping the output of jobs."""

import pytest

from echomq import JobId
from echomq.errors import ServerError
from echomq.features.output.position import OutputPosition
from echomq.protocol import Gone, Stale
from echomq.protocol.call import Call
from echomq.protocol.jobs.calls import remove
from echomq.protocol.jobs.records import Removed
from echomq.protocol.output.calls import append_output, read_output, sweep_output
from echomq.protocol.output.records import START, OutputPage, StoredChunk
from echomq.protocol.records import Token, Updated
from echomq.protocol.retention.calls import drop_records, measure_records
from echomq.protocol.retention.records import Dropped
from echomq.serialization.tags import TypeRegistry
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3
from tests.support.state import HOUR, Seed

A, B, C = (b"t 1 %d" % number for number in range(3))  # Each takes 37 bytes of offsets.


def append(case: Case, first: int, *chunks: bytes, token: int = 1, parts: bytes = b"") -> Call[object]:
    return append_output(case.keys, J1, Token(token), chunks, writer="w", first=first, keep_ms=HOUR, parts=parts)


def running(case: Case) -> Seed:
    return case.seed().active(J1, 1, expires=1)


def test_append_stores_each_number_once(case: Case) -> None:
    case.given(running(case))
    case.assert_step(append(case, 1, A, B), Updated(J1), running(case).output(J1, A, B))
    case.assert_no_change(append(case, 1, A, parts=b"late"), Updated(J1))
    after = running(case).output(J1, A, B, C).fields(case.keys.job(J1), output=b"p")
    case.assert_step(append(case, 2, B, C, parts=b"p"), Updated(J1), after)


def test_skipped_numbers_leave_a_gap(case: Case) -> None:
    case.given(running(case).output(J1, A))
    case.assert_step(append(case, 3, C), Updated(J1), running(case).output(J1, A, b"gap 0 ", C))


def test_append_is_fenced_and_validates_first(case: Case) -> None:
    case.given(running(case))
    case.assert_no_change(append(case, 1, A, token=2), Stale(J1))
    case.assert_raises(append(case, 1, A, b"x" * 140_000), ServerError)
    case.given(case.seed())
    case.assert_no_change(append(case, 1, A), Gone(J1))


def test_only_a_hook_adds_to_the_output_of_a_dead_job(case: Case) -> None:
    case.given(case.seed().dead(J1, 1).output(J1, A))
    case.assert_no_change(append(case, 1, A), Updated(J1))
    case.assert_no_change(append(case, 2, B), Stale(J1))
    call = append_output(case.keys, J1, Token(1), [B], writer="w", first=2, keep_ms=HOUR, is_hook=True)
    case.assert_step(call, Updated(J1), case.seed().dead(J1, 1).output(J1, A, B))


def test_append_replaces_the_output_of_an_earlier_job_with_the_same_id(case: Case) -> None:
    case.given(case.seed().output(J1, A, B, is_done=True).active(J1, 1, expires=1))
    case.assert_step(append(case, 1, C), Updated(J1), running(case).output(J1, C))


def test_append_trims_the_oldest_chunks(case: Case) -> None:
    large = [b"%d" % number * (2**17 - 32) for number in range(8)]
    case.given(running(case).output(J1, A, B))
    after = running(case).output(J1, *large, start=74).fields(case.keys.job(J1), output_end=b"w 10 1-%d" % (2**20 + 74))
    case.assert_step(append(case, 3, *large), Updated(J1), after)


def test_append_trims_to_a_share_of_a_budget_that_is_far_exceeded(case: Case) -> None:
    both = running(case).active(J2, 1, expires=1)
    case.given(both.copy().output(J1, A, B))
    call = append_output(case.keys, J1, Token(1), [C], writer="w", first=3, keep_ms=HOUR, budget=150)
    both.output(J1, B, C, start=37).fields(case.keys.job(J1), output_end=b"w 3 1-111")
    case.assert_step(call, Updated(J1), both)


@pytest.mark.parametrize(
    ("start", "after", "expected"),
    [
        (0, None, (False, False, [b"0", b"1"])),
        (0, "1-37", (False, False, [b"1"])),
        (0, "1-74", (False, False, [])),
        pytest.param(0, "2-37", (True, False, [b"0", b"1"]), id="rolled back"),
        pytest.param(0, "9-999", (True, False, [b"0", b"1"]), id="ahead"),
        pytest.param(100, None, (False, True, [b"0", b"1"]), id="trimmed"),
        pytest.param(100, "1-50", (True, True, [b"0", b"1"]), id="fell behind"),
        pytest.param(100, "1-100", (False, False, [b"0", b"1"]), id="just kept up"),
    ],
)
def test_read_tells_whether_it_continues(case: Case, start: int, after: str | None, expected: object) -> None:
    case.given(running(case).output(J1, A, B, start=start))
    page = case.body.run(read_output(case.keys, J1, after=after))
    assert (page.is_restarted, page.is_missing, [chunk.data for chunk in page.chunks]) == expected


def test_read_tells_whether_more_can_follow(case: Case) -> None:
    case.given(case.seed().pending(J1, 0).dead(J2, 1))
    pages = [case.body.run(read_output(case.keys, job)) for job in (J1, J2, J3)]
    assert [(page.state, page.is_missing) for page in pages] == [("waiting", False), ("ended", False), ("gone", True)]


def test_sweep_expires_only_the_output_of_missing_jobs(case: Case) -> None:
    dead = case.seed().dead(J1)
    case.given(dead.copy().output(J1, A, due=-1).output(J2, B, due=-1).output(J3, C, due=-1, is_done=True))
    case.assert_step(sweep_output(case.keys), 3, dead.output(J1, A).output(J2, B, due=1, is_done=True))


def test_removing_a_job_deletes_its_output(case: Case) -> None:
    case.given(case.seed().dead(J1).output(J1, A).output(J2, B))
    case.assert_step(remove(case.keys, J1), Removed(J1), case.seed().output(J2, B))


@pytest.mark.parametrize(
    ("chunks", "after", "is_missing"), [((), None, False), ((A, B), "1-74", False), ((A, B), "1-37", True)]
)
def test_reader_of_a_removed_job_keeps_what_it_has(
    case: Case, chunks: tuple[bytes, ...], after: str | None, is_missing: bool
) -> None:
    watched = case.seed().pending(J1, 0).fields(case.keys.job(J1), watchers=J1)
    case.given(watched.output(J1, *chunks) if chunks else watched)
    case.body.run(remove(case.keys, J1))
    page = case.body.run(read_output(case.keys, J1, after=after))
    assert (page.state, page.is_restarted, page.is_missing) == ("gone", False, is_missing)


def test_reader_of_a_lost_job_gets_a_gap_without_a_reset(case: Case) -> None:
    case.given(case.seed())
    position = OutputPosition(START, TypeRegistry())
    position.advance(OutputPage("waiting", True, False, True, (StoredChunk("1-74", "t", 1, b"1"),)))
    chunks = position.advance(case.body.run(read_output(case.keys, J1, after=position.cursor)))
    assert [(chunk.type, chunk.cursor) for chunk in chunks] == [("gap", "1-74")]


@pytest.mark.parametrize(("stalest", "freshest"), [(J2, J3), (J3, J2)])
def test_stalest_output_is_dropped_first_whether_dead_or_completed(case: Case, stalest: JobId, freshest: JobId) -> None:
    jobs = running(case).output(J1, A, B, C, written=-3).dead(J2)
    case.given(jobs.output(stalest, A, written=-2).output(freshest, A, written=-1))
    assert case.body.run(drop_records(case.keys, "output", keep_bytes=1_400)) == Dropped(1, 1, (str(stalest),))
    counts = [len(case.body.run(read_output(case.keys, job)).chunks) for job in (J1, stalest, freshest)]
    assert counts == [3, 0, 1]
    assert case.body.run(measure_records(case.keys)).sizes["output"] == 1_348


def test_end_of_an_attempt_makes_its_output_fresh(case: Case) -> None:
    case.given(running(case).output(J1, A, written=-1))
    after = running(case).output(J1, A).fields(case.keys.job(J1), output_end=b"w 2 1-37")
    case.assert_step(append(case, 2, b""), Updated(J1), after)


def test_output_of_active_jobs_is_trimmed_last(case: Case) -> None:
    case.given(running(case).output(J1, A, B, C, written=-1).output(J2, A, due=1).output(J3, A, is_done=True))
    lost = running(case).fields(case.keys.base + b"retention", lost_output=J3, dropped_output=b"3")
    lost.output(J1, C, start=74, written=-1).fields(case.keys.job(J1), output_end=b"w 3 1-111")
    case.assert_step(
        drop_records(case.keys, "output", keep_bytes=640), Dropped(3, 2, (str(J2), str(J3), str(J1))), lost
    )
    assert case.body.run(drop_records(case.keys, "output", keep_bytes=0)).count == 1
    assert case.body.run(read_output(case.keys, J1)).is_missing
