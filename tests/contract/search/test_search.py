"""Scanning sets for candidates, and the life cycle of the tag index."""

import pytest

from echomq.protocol import NewJob, UniqueKey, UniqueRule
from echomq.protocol.enqueue.calls import enqueue, enqueue_job, enqueue_many
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import remove
from echomq.protocol.search.calls import count_scheduled, estimate_jobs, scan_jobs, sweep_tags
from echomq.protocol.search.records import JobEstimate, ScanSource, ScheduledCounts
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, J5, RED
from tests.support.state import HOUR, NEVER, Seed


def walk(case: Case, source: ScanSource, *, limit: int = 1, backwards: bool = False, tag: str = "") -> list[JobId]:
    found: list[JobId] = []
    after = None
    while True:
        batch = case.body.run(scan_jobs(case.keys, source, tag=tag, limit=limit, backwards=backwards, after=after))
        assert batch.examined <= limit
        found += (job.job_id for job in batch.jobs)
        if (after := batch.after) is None:
            return found


def with_history(case: Case, seed: Seed, *numbers: int) -> Seed:
    return seed.list_items(case.keys.history, *(b"%d %d 1 1 1 %b " % (n, n, J5.encode()) for n in numbers))


@pytest.mark.parametrize("limit", [1, 2, 9])
def test_pending_jobs_are_walked_lane_by_lane(case: Case, limit: int) -> None:
    first, last = sorted((RED, BLUE))
    seed = case.seed().pending(J5).pending(J1, group=last.encode()).live_lanes(first, last, "A-empty")
    case.given(seed.pending(J2, group=first.encode()).pending(J3, group=first.encode()))
    assert walk(case, ScanSource.PENDING, limit=limit) == [J5, J2, J3, J1]
    assert walk(case, ScanSource.PENDING, limit=limit, backwards=True) == [J5, J3, J2, J1]


@pytest.mark.parametrize("backwards", [False, True])
def test_schedule_is_divided_into_retrying_delayed_and_blocked(case: Case, backwards: bool) -> None:
    seed = case.seed().scheduled(J1, due=1).scheduled(J2, 2, due=2, last_error=b"e", wait=b"1 delay")
    seed.scheduled(J3, 2, due=3, last_error=b"e", wait=b"2 delay").scheduled(J4, due=NEVER)
    case.given(seed.scheduled(J5, 1, due=NEVER, last_error=b"e"))
    expected = {"schedule": [J1, J2, J3], "retrying": [J2], "delayed": [J1, J3], "blocked": [J4, J5]}
    for source, jobs in expected.items():
        assert walk(case, ScanSource(source), backwards=backwards) == (jobs[::-1] if backwards else jobs)
    case.assert_no_change(count_scheduled(case.keys), ScheduledCounts(retrying=1))
    case.assert_no_change(estimate_jobs(case.keys), JobEstimate(3, 2, 0, 0, 0, 0))


def test_only_payloads_that_may_match_are_returned(case: Case) -> None:
    seed = case.seed().dead(J1, payload=b"a.c x").dead(J2, payload=b"abc x").dead(J3, payload=b"\x00 x")
    case.given(seed.dead(J4, payload=b"zlib").dead(J5, payload=b"a.c"))
    batch = case.body.run(scan_jobs(case.keys, ScanSource.DEAD, contains=[(b"a.c", b"\x00"), (b"x", b"x")]))
    assert ([job.job_id for job in batch.jobs], batch.examined) == ([J1, J3, J4], 5)


def test_end_of_a_batch_does_not_depend_on_what_matches(case: Case) -> None:
    seed = case.seed()
    for job in (J1, J2, J3):
        seed.dead(job, payload=b"hunter2", last_error=b"x" * 2**21)
    case.given(seed)
    guesses = (b"hunter2", b"hunter3")
    right, wrong = (case.body.run(scan_jobs(case.keys, ScanSource.DEAD, contains=[(it, it)])) for it in guesses)
    assert (len(right.jobs), len(wrong.jobs)) == (2, 0)
    assert (right.examined, right.after) == (wrong.examined, wrong.after)


def test_tag_lookup_ignores_longer_tags_and_the_ninth(case: Case) -> None:
    case.given(case.seed())
    case.body.run(enqueue_many(case.keys, [NewJob(J1, b'{"$tags":"a"}'), NewJob(J2, b'{"$tags":"a! ab a:1"}')]))
    case.body.run(enqueue(case.keys, J3, b"\x81\xa5$tags\xa3b a"))
    case.body.run(enqueue(case.keys, J4, b'{"$tags":"1 2 3 4 5 6 7 8 a"}'))
    case.body.run(enqueue(case.keys, J5, b"..$tags"))
    assert walk(case, ScanSource.TAG, tag="a") == [J1, J3]
    assert walk(case, ScanSource.TAG, tag="a", backwards=True) == [J3, J1]


def test_debouncing_indexes_the_new_tags(case: Case) -> None:
    case.given(case.seed())
    for job, payload in ((J1, b'{"$tags":"old"}'), (J2, b'{"$tags":"new"}')):
        key = UniqueKey("k", UniqueRule.DEBOUNCE)
        case.body.run(enqueue_job(case.keys, NewJob(job, payload, delay_ms=HOUR, unique=key)))
    assert walk(case, ScanSource.TAG, tag="new") == [J1]


@pytest.mark.parametrize(("batches", "is_kept"), [((4, 5), True), ((5, 6), True), ((6, 7), False), ((1,), False)])
def test_sweep_keeps_a_job_until_the_history_cannot_have_it(case: Case, batches: tuple[int], is_kept: bool) -> None:
    case.given(with_history(case, case.seed(), 4, 5))
    for job in (J1, J2):
        case.body.run(enqueue(case.keys, job, b'{"$tags":"a b"}'))
    case.body.run(remove(case.keys, J1))
    assert case.body.run(sweep_tags(case.keys, recheck_ms=HOUR)) == 2
    state = case.body.dump() | with_history(case, case.seed(), *batches).state()
    case.body.flush()
    case.body.load(state)

    case.body.run(sweep_tags(case.keys, recheck_ms=HOUR))

    assert walk(case, ScanSource.TAG, tag="a") == walk(case, ScanSource.TAG, tag="b") == ([J1, J2] if is_kept else [J2])
