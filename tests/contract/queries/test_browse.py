"""`browse`: paginated listing of a job set."""

import pytest

from echomq.errors import InvalidOptionError, ValidationError
from echomq.protocol.ids import JobId
from echomq.protocol.queries.calls import browse
from echomq.protocol.queries.records import BrowsedJob
from echomq.protocol.states import SetName
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, RED
from tests.support.lua_body import LuaBody
from tests.support.memory_body import MemoryBody
from tests.support.state import Seed, make_job_id


def three_scheduled(case: Case) -> Seed:
    seed = case.seed()
    for job, due in ((J1, 3), (J2, 1), (J3, 2)):
        seed.scheduled(job, due=due)
    return seed


def browse_ids(case: Case, name: SetName, **options: object) -> list[JobId]:
    page = case.body.run(browse(case.keys, name, **options))  # type: ignore[arg-type]  # passed through
    assert page.name is name
    return [job.job_id for job in page.jobs]


@pytest.mark.parametrize("name", [SetName.PENDING, SetName.DEAD])
def test_pending_and_dead_default_to_newest_first(case: Case, name: SetName) -> None:
    seed = case.seed()
    for job in (J1, J2, J3):
        seed = seed.pending(job) if name is SetName.PENDING else seed.dead(job)
    case.given(seed)
    assert browse_ids(case, name) == [J3, J2, J1]
    assert browse_ids(case, name, newest_first=False) == [J1, J2, J3]
    assert browse_ids(case, name, limit=2) == [J3, J2]
    page = case.body.run(browse(case.keys, name))
    assert page.jobs[0] == BrowsedJob(J3, None)
    assert page.after is None
    case.assert_state(seed)


def test_schedule_and_active_default_to_soonest_first(case: Case) -> None:
    case.given(three_scheduled(case).active(J4, 1, expires=5))
    page = case.body.run(browse(case.keys, SetName.SCHEDULE))
    assert page.jobs == (BrowsedJob(J2, 1), BrowsedJob(J3, 2), BrowsedJob(J1, 3))
    assert browse_ids(case, SetName.SCHEDULE, newest_first=True) == [J1, J3, J2]
    assert case.body.run(browse(case.keys, SetName.ACTIVE)).jobs == (BrowsedJob(J4, 5),)


@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize("name", list(SetName))
def test_pagination_returns_each_job_once(case: Case, name: SetName, *, newest_first: bool) -> None:
    seed = case.seed()
    jobs = [make_job_id(n) for n in range(1, 24)]
    for number, job in enumerate(jobs):
        match name:
            case SetName.PENDING:
                seed.pending(job)
            case SetName.DEAD:
                seed.dead(job)
            case SetName.ACTIVE:
                seed.active(job, 1, expires=number % 3)
            case SetName.SCHEDULE:
                seed.scheduled(job, due=number % 3)
    case.given(seed)
    seen: list[JobId] = []
    after: BrowsedJob | None = None
    for _ in range(20):
        page = case.body.run_exact(browse(case.keys, name, limit=5, newest_first=newest_first, after=after))
        seen += [job.job_id for job in page.jobs]
        after = page.after
        if after is None:
            break
    assert sorted(seen) == jobs
    timed = name in (SetName.ACTIVE, SetName.SCHEDULE)
    order = sorted(jobs, key=lambda job: (jobs.index(job) % 3 if timed else 0, job), reverse=newest_first)
    assert seen == order


def test_page_starts_after_cursor_even_if_job_is_gone(case: Case) -> None:
    case.given(case.seed().pending(J1).pending(J3))
    assert browse_ids(case, SetName.PENDING, after=BrowsedJob(J2, None)) == [J1]
    assert browse_ids(case, SetName.PENDING, after=BrowsedJob(J2, None), newest_first=False) == [J3]
    case.given(three_scheduled(case))
    after = BrowsedJob(J3, case.body.at_ms(2))
    assert browse_ids(case, SetName.SCHEDULE, after=after) == [J1]
    assert browse_ids(case, SetName.SCHEDULE, after=after, newest_first=True) == [J2]


def test_lane_lists_only_its_own_jobs(case: Case) -> None:
    seed = case.seed().pending(J4)
    for job, lane in ((J1, RED), (J2, BLUE), (J3, RED)):
        seed.pending(job, group=lane.encode())
    case.given(seed)
    assert browse_ids(case, SetName.PENDING, lane=RED) == [J3, J1]
    assert browse_ids(case, SetName.PENDING, lane=RED, newest_first=False) == [J1, J3]
    assert browse_ids(case, SetName.PENDING, lane=BLUE) == [J2]
    assert browse_ids(case, SetName.PENDING, lane="nobody") == []
    assert browse_ids(case, SetName.PENDING) == [J4]
    first = case.body.run(browse(case.keys, SetName.PENDING, lane=RED, limit=1))
    assert first.after == BrowsedJob(J3, None)
    assert browse_ids(case, SetName.PENDING, lane=RED, after=first.after) == [J1]
    case.assert_state(seed)


def test_empty_set_returns_empty_page(case: Case) -> None:
    for name in SetName:
        assert browse_ids(case, name) == []


@pytest.mark.parametrize("limit", [0, 1001])
def test_rejects_limit_out_of_range(case: Case, limit: int) -> None:
    with pytest.raises(ValidationError):
        browse(case.keys, SetName.PENDING, limit=limit)


SCORES = ("-inf", "-1.5", "0", "1796058229941.5", "1796058229941.75", "1796058229942.5", "1e300", "inf", "inf")


@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize("name", [SetName.SCHEDULE, SetName.PENDING])
def test_pagination_handles_fractional_and_infinite_scores(case: Case, name: SetName, *, newest_first: bool) -> None:
    jobs = [make_job_id(number) for number in range(1, 1 + len(SCORES))]
    key = case.keys.schedule if name is SetName.SCHEDULE else case.keys.pending
    for job, score in zip(jobs, SCORES, strict=True):
        put(case, key, job, score)
    seen: list[BrowsedJob] = []
    after: BrowsedJob | None = None
    for _ in range(len(SCORES) + 1):
        page = case.body.run_exact(browse(case.keys, name, limit=1, newest_first=newest_first, after=after))
        seen += page.jobs
        after = page.after
        if after is None:
            break
    if newest_first:
        seen.reverse()
    assert [item.job_id for item in seen] == jobs
    if name is SetName.SCHEDULE:
        truncated = [1796058229941, 1796058229941, 1796058229942, int(1e300)]
        assert [item.at_ms for item in seen] == [None, -1, 0, *truncated, None, None]


def put(case: Case, key: bytes, job: JobId, score: str) -> None:
    """Add a member directly, because `Seed` supports only integer scores."""
    if isinstance(case.body, LuaBody):
        case.body.connection.execute("ZADD", key, score, job)
    else:
        assert isinstance(case.body, MemoryBody)
        case.body.database.execute("ZADD", key, score, job)


@pytest.mark.parametrize("after", ["JOB00000000001", b"JOB00000000001", make_job_id(1), 5])
def test_rejects_invalid_cursor_type(case: Case, after: object) -> None:
    with pytest.raises(InvalidOptionError, match="after must be"):
        browse(case.keys, SetName.DEAD, after=after)  # type: ignore[arg-type]  # deliberately invalid
