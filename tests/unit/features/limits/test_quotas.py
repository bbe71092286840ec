"""Quotas of jobs and of their costs, on the in-memory server and its simulated clock."""

from collections.abc import Iterator
from typing import Any

import pytest

from echomq import BatchItem, Context, EchoMQ, JobState, Limit, Secret, Task, Unique
from echomq.errors import InvalidArgumentsError, InvalidOptionError, InvalidTaskError, WorkflowFailedError
from echomq.protocol.queries.records import StoredJob
from echomq.testing import MemoryApp, memory_app
from echomq.workflows import chain
from tests.support.usage import store_usage

TOKENS = Limit(cost="tokens", cost_quota="10/m")


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ(shards={"sharded": 4}, encryption_keys=[32 * "k", "hash:" + 32 * "h"])) as test:
        yield test


def define(test: MemoryApp, limit: Limit = TOKENS, **options: Any) -> Task[..., Any]:
    def ask(tokens: Any = 6, user: int = 0) -> Any:
        return tokens

    return test.app.task(**{"name": "ask", "limit": limit, **options})(ask)


def deploy(task: Task[..., Any], limit: Limit | None) -> None:
    object.__setattr__(task.definition, "limit", limit)


def starts(test: MemoryApp, minutes: int) -> list[int]:
    """Return the number of attempts now, and after each further minute."""
    return [len(test.run_for(seconds, raise_errors=False)) for seconds in [30, *[60] * minutes]]


def test_requests_and_tokens_of_an_api(test: MemoryApp) -> None:
    ask = define(test, Limit(quota=["10000/d", "500/m"], cost="tokens", cost_quota="200000/m"))
    handles = ask.enqueue_many([(50_000,)] * 6)
    assert len(test.run_for(59.9)) == 4
    for handle in handles[4:]:
        reason = test.app.inspector().why(handle.job_id)[0]
        assert (reason.code, "200000/m" in reason.message) == ("task_quota", True)
    [info] = test.app.jobs("default").get_task_limits()
    assert (info.quota, info.cost_quota) == (("500/m", "10000/d"), ("200000/m",))
    assert len(test.run_for(0.2)) == 2


@pytest.mark.parametrize(
    ("limit", "tokens", "jobs_per_minute"),
    [
        (Limit(quota=["150/m", "3000/d"], cost="tokens", cost_quota="200000/m"), 2000, 100),
        (Limit(quota="60/m", key="user"), 1, 60),
    ],
)
def test_backlog_does_not_keep_a_light_lane_waiting(
    test: MemoryApp, limit: Limit, tokens: int, jobs_per_minute: int
) -> None:
    times: list[int] = []

    @test.app.task(name="ask", limit=limit)
    def ask(tokens: int, user: int = 0) -> None:
        times.append(test.clock.unix_ms())

    ask.options(lane="heavy").enqueue_many([(tokens,)] * (2 * jobs_per_minute + 9))
    test.drain()
    for _ in range(7):
        light = ask.options(lane="light").enqueue(tokens)
        test.run_for(5)
        assert light.status().state is JobState.COMPLETED
        test.run_for(12)
    for start in times:
        assert sum(start <= time < start + 60_000 for time in times) <= jobs_per_minute
        if (end := start + 61_000) <= times[-1]:  # A start counts for up to a 60th of a period longer.
            assert sum(start <= time < end for time in times) >= 0.9 * jobs_per_minute


@pytest.mark.parametrize("tokens", [10, 25, 50, 100])
def test_backlog_of_costly_jobs_uses_the_whole_quota(test: MemoryApp, tokens: int) -> None:
    ask = define(test, Limit(cost="tokens", cost_quota="100/m")).options(lane="acme")
    ask.enqueue_many([(tokens,)] * (400 // tokens))
    assert len(test.run_for(179)) * tokens == 300


@pytest.mark.parametrize(("minutes", "expected"), [(15, [5, 8, 7]), (24 * 60, [17, 2, 1])])
def test_burst_starts_at_once_and_the_rest_evenly(test: MemoryApp, minutes: int, expected: list[int]) -> None:
    define(test, Limit(quota=f"20/{minutes}m")).options(lane="acme").enqueue_many([()] * 25)
    assert [len(test.run_for(seconds)) for seconds in (1, minutes * 30, minutes * 30 - 2)] == expected


@pytest.mark.parametrize(
    ("queue", "per_lane", "lane", "other_lane", "expected"),
    [
        ("default", False, None, None, 20),
        ("default", False, "acme", None, 17),
        ("default", False, None, "bolt", 17),
        ("default", True, "acme", "bolt", 20),
        ("default", True, None, "bolt", 20),
        ("sharded", False, None, "bolt", 20),
    ],
)
def test_quota_is_only_paced_where_lanes_can_compete(
    test: MemoryApp, *, queue: str, per_lane: bool, lane: str | None, other_lane: str | None, expected: int
) -> None:
    other = define(test, Limit(quota="1/d", per_lane=True), name="other", queue=queue)
    for number in range(8):  # Leave blocked jobs on each shard.
        other.options(lane=other_lane and f"{other_lane}{number}").enqueue_many([()] * 3)
    test.drain()
    ask = define(test, Limit(quota="20/d", key="user", per_lane=per_lane), queue=queue)
    handles = ask.options(lane=lane).enqueue_many([()] * 21)
    assert len(test.drain()) == expected
    reason = test.app.inspector().why(handles[-1].job_id)[0]
    assert (reason.code, "per_lane=True" in str(reason.hint)) == ("key_quota", expected < 20)


@pytest.mark.parametrize(("hours_ago", "expected"), [(0, 5), (24, 5), (25, 20)])
def test_backfill_is_paced_for_a_day_after_lanes_have_run(test: MemoryApp, hours_ago: int, expected: int) -> None:
    store_usage(test.app, "default", [("acme", 1)], seconds_ago=hours_ago * 3600)
    define(test, Limit(quota="20/m")).enqueue_many([()] * 20)
    assert len(test.drain()) == expected


@pytest.mark.parametrize(("seconds", "expected"), [(2, 20), (3, 5)])
def test_very_short_period_is_not_paced(test: MemoryApp, seconds: int, expected: int) -> None:
    define(test, Limit(quota=f"20/{seconds}s")).options(lane="acme").enqueue_many([()] * 25)
    assert len(test.drain()) == expected


def test_last_job_of_a_lane_stays_paced(test: MemoryApp) -> None:
    define(test, Limit(quota="20/d")).options(lane="acme").enqueue_many([()] * 18)
    assert len(test.run_for(600)) == 17


def test_earlier_job_does_not_enlarge_the_burst(test: MemoryApp) -> None:
    ask = define(test, Limit(quota="20/m")).options(lane="acme")
    ask.enqueue()
    test.run_for(55)
    ask.enqueue_many([()] * 20)
    assert len(test.drain()) == 5


def test_explains_and_estimates_a_wait_for_the_pace(test: MemoryApp) -> None:
    handles = define(test, Limit(quota="20/d")).options(lane="acme").enqueue_many([()] * 19)
    test.drain()
    store_usage(test.app, "default", [("acme", 17)])
    test.run_for(1800)
    for handle in handles[17:]:
        reason = test.app.inspector().why(handle.job_id)[0]
        assert (reason.code, "spread" in reason.message) == ("task_quota", True)
    [lane] = test.app.inspector().lane_usage("default").lanes
    assert lane.clears_in == 11.5 * 3600


def test_every_quota_holds(test: MemoryApp) -> None:
    define(test, Limit(quota=["2/m", "5/5m"])).enqueue_many([()] * 8)
    assert starts(test, 6) == [2, 2, 1, 0, 0, 2, 1]


def test_rate_spreads_the_jobs_of_a_quota(test: MemoryApp) -> None:
    define(test, Limit(rate="1/m", quota="2/4m")).enqueue_many([()] * 4)
    assert starts(test, 5) == [1, 1, 0, 0, 1, 1]


@pytest.mark.parametrize("ordered", [False, True])
def test_cheap_jobs_do_not_pass_a_costly_one(test: MemoryApp, ordered: bool) -> None:
    ask = define(test, Limit(cost="tokens", cost_quota="10/m", ordered=ordered))
    ask.enqueue_many([(1,), (10,)])
    test.drain()
    ask.enqueue_many([(1,)] * 3)
    assert starts(test, 2) == [0, 1, 3]


def test_urgent_job_passes_the_blocked_ones(test: MemoryApp) -> None:
    ask = define(test)
    ask.enqueue_many([()] * 3)
    test.drain()
    urgent = ask.options(priority=1).enqueue()
    assert (starts(test, 2), urgent.status().state) == ([0, 1, 1], JobState.COMPLETED)


@pytest.mark.parametrize("queue", ["default", "sharded"])
def test_each_key_and_lane_has_its_own_quota(test: MemoryApp, queue: str) -> None:
    ask = define(test, Limit(cost="tokens", cost_quota="10/m", key="user", per_lane=True), queue=queue)
    for lane in "aab":
        ask.options(lane=lane).enqueue_many([(6, 1), (6, 2)])
    assert starts(test, 1) == [4, 2]


def test_tasks_share_a_quota_by_name(test: MemoryApp) -> None:
    define(test, Limit(name="api", cost="tokens", cost_quota="10/m")).enqueue(6)
    define(test, Limit(name="api", cost="user", cost_quota=["10/60s"]), name="other").enqueue(0, 6)
    assert starts(test, 1) == [1, 1]
    with pytest.raises(InvalidTaskError):
        define(test, Limit(name="api", quota="10/m"), name="third")


@pytest.mark.parametrize(
    "options",
    [
        *({"quota": value} for value in ([], 5, "0/m", "1/0s", "1/32d", "5/m burst 2", ["1/m", "2/60s"])),
        {"quota": [f"1/{count}s" for count in range(1, 6)]},
        {"rate": ["1/s", "9/m"]},
        {"cost_quota": "5/m"},
        {"cost": "tokens", "rate": "5/m"},
        *({"cost": value, "cost_quota": "5/m"} for value in (3, "", "typo")),
    ],
)
def test_invalid_options_are_refused(test: MemoryApp, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidOptionError):
        define(test, Limit(**options))


def test_secret_cannot_be_a_cost(test: MemoryApp) -> None:
    def ask(tokens: Secret[int]) -> None: ...

    with pytest.raises(InvalidTaskError):
        test.app.task(name="ask", limit=TOKENS)(ask)


@pytest.mark.parametrize("cost", [11, -1, None, 1.5, True, "3"])
def test_invalid_cost_is_refused_at_the_call(test: MemoryApp, cost: object) -> None:
    ask = define(test)
    calls: list[Any] = [ask.enqueue, ask.message, ask.node, lambda cost: ask.enqueue_many([(1,), (cost,)])]
    for call in [*calls, test.app.task_by_name("ask").enqueue, lambda cost: test.app.every(9, args=(cost,))(ask)]:
        with pytest.raises(InvalidArgumentsError):
            call(cost)
    assert test.enqueued() == []


def test_cost_can_be_the_result_of_a_node(test: MemoryApp) -> None:
    ask, count = define(test), define(test, Limit(concurrency=9), name="count")
    *_, too_costly = [chain(ask.node(count.node(cost))).enqueue() for cost in (6, 6, 11)]
    test.drain(raise_errors=False)
    assert starts(test, 2) == [0, 1, 0]
    with pytest.raises(WorkflowFailedError, match="cost_quota"):
        too_costly.result()


def test_jobs_of_a_batch_are_charged_separately(test: MemoryApp) -> None:
    @test.app.batch_task(name="embed", limit=Limit(cost="value.tokens", cost_quota="10/m"))
    def embed(items: list[BatchItem[dict[str, int]]]) -> None: ...

    embed.enqueue_many([({"tokens": 3},)] * 5)
    assert starts(test, 1) == [3, 2]
    with pytest.raises(InvalidArgumentsError):
        embed.enqueue({})


def test_retries_and_wake_ups_are_charged(test: MemoryApp) -> None:
    @test.app.task(name="ask", limit=TOKENS, backoff=1)
    def ask(ctx: Context, tokens: int) -> None:
        if ctx.attempt == 1:
            raise ConnectionError
        ctx.sleep("nap", 1)

    ask.enqueue(6)
    assert starts(test, 3) == [1, 1, 1, 0]


def test_debounced_job_is_charged_its_latest_cost(test: MemoryApp) -> None:
    ask = define(test, unique=Unique(by=["user"], debounce=1))
    ask.enqueue_many([(10, 1), (1, 2), (1, 3)])
    test.run_for(2)
    ask.enqueue(10, 2)
    assert starts(test, 2) == [0, 1, 1]


def test_usage_outlasts_the_rule_and_a_new_count(test: MemoryApp) -> None:
    ask = define(test, Limit(quota="2/d"))
    ask.enqueue_many([()] * 2)
    test.drain()
    deploy(ask, None)
    test.run_for(3600)
    assert test.app.jobs("default").get_task_limits() == []
    ask.enqueue_many([()] * 3)
    for count in (3, 4):
        deploy(ask, Limit(quota=f"{count}/d"))
        assert starts(test, 1) == [1, 0]


def test_lowered_quota_dead_letters_the_jobs_that_cannot_fit(test: MemoryApp) -> None:
    ask = define(test)
    handles = ask.enqueue_many([(3,), (9,), (9,), (2,)])
    test.drain()
    deploy(ask, Limit(cost="tokens", cost_quota="5/m"))
    test.run_for(5, raise_errors=False)
    assert [handle.status().state for handle in handles[1:]] == [JobState.DEAD, JobState.DEAD, JobState.COMPLETED]


def test_job_that_no_longer_fits_runs_its_undos(test: MemoryApp) -> None:
    undone: list[int] = []

    @test.app.task(name="ask", limit=TOKENS)
    def ask(ctx: Context, tokens: int) -> None:
        ctx.options(undo=undone.append).step("book", lambda: tokens)
        ctx.sleep("nap", 1)

    handle = ask.enqueue(9)
    test.drain()
    deploy(ask, Limit(cost="tokens", cost_quota="5/m"))
    starts(test, 1)
    assert (undone, handle.status().state) == ([9], JobState.DEAD)


def test_costly_job_leaves_the_quota_to_cheap_jobs_only_while_its_lane_has_no_permit(test: MemoryApp) -> None:
    ask, other = define(test, Limit(cost="tokens", cost_quota="10/30s")), define(test, Limit(rate="9/s"), name="other")
    lanes = test.app.lanes("default")
    lanes.set_limits("slow", rate="1/55s")
    ask.enqueue(1)
    test.drain()
    costly = ask.options(lane="slow").enqueue(10)
    test.drain()
    cheap = ask.enqueue_many([(4,)] * 8)
    other.options(lane="slow").enqueue()  # It takes the lane's permit.
    test.run_for(50)
    assert [job.status().state is JobState.COMPLETED for job in (cheap[1], costly)] == [True, False]
    test.run_for(70)
    assert [job.status().state is JobState.COMPLETED for job in (cheap[-1], costly)] == [False, True]


@pytest.mark.parametrize("minutes", [2, 7])
@pytest.mark.parametrize("is_changed", [False, True])
def test_others_go_on_if_the_lane_of_the_next_job_stalls(test: MemoryApp, minutes: int, is_changed: bool) -> None:
    ask = define(test, Limit(quota=f"1/{minutes}m"))
    ask.options(lane="stalled").enqueue_many([()] * 2)
    test.drain()
    test.app.lanes("default").pause("stalled")
    if is_changed:
        deploy(ask, Limit(quota=f"1/{minutes}m", concurrency=9))
    ask.enqueue()
    assert starts(test, minutes) == [*[0] * minutes, 1]


@pytest.mark.parametrize(
    ("limit", "weight", "expected"),
    [
        (Limit(quota="12/m"), 1, 6),
        (Limit(quota="12/m"), 3, 9),
        (Limit(cost="tokens", cost_quota="24/m"), 1, 12),
        (Limit(cost="tokens", cost_quota="24/m"), 2, 16),
        (Limit(quota="12/m", cost="tokens", cost_quota="48/m"), 1, 6),
    ],
)
def test_lanes_share_a_quota_by_weight_and_cost(test: MemoryApp, limit: Limit, weight: int, expected: int) -> None:
    ask = define(test, limit)
    test.app.lanes("default").set_weight("late", weight)
    store_usage(test.app, "default", [("late", 1)])  # The queue uses lanes, so the backlog is paced from the start.
    ask.enqueue_many([(2,)] * 30)
    test.drain()
    ask.options(lane="late").enqueue_many([(1,)] * 30)
    test.run_for(30)
    assert abs(sum(attempt.lane == "late" for attempt in test.run_for(60).attempts) - expected) <= 1


def test_new_lanes_do_not_starve_a_backlog(test: MemoryApp) -> None:
    ask = define(test, Limit(quota="1/m"))
    *_, last = ask.options(lane="old").enqueue_many([()] * 5)
    test.run_for(30)
    for lane in range(12):
        ask.options(lane=lane).enqueue()
        test.run_for(60)
    assert last.status().state is JobState.COMPLETED


def test_rerun_is_charged(test: MemoryApp) -> None:
    handle = define(test).enqueue(6)
    test.drain()
    assert test.app.bulk().rerun([handle.job_id]).changed == 1
    assert starts(test, 1) == [0, 1]


def test_edited_job_is_checked_and_charged_with_its_new_cost(test: MemoryApp) -> None:
    ask, jobs = define(test, Limit(cost="tokens", cost_quota="11/m")), test.app.jobs("default")
    too_costly, costly, _ = ask.enqueue_many([(1,)] * 3)
    for handle, cost in ((too_costly, 11), (costly, 10)):
        model = jobs.get_job(ask.options(delay=3600).enqueue(cost).job_id)
        assert isinstance(model, StoredJob)
        jobs.update_data(handle.job_id, model.payload or b"")
    deploy(ask, TOKENS)
    assert starts(test, 1)[1] == 1
    assert (too_costly.status().state, costly.result()) == (JobState.DEAD, 10)


@pytest.mark.parametrize("queue", ["default", "sharded"])
def test_explains_a_lane_whose_jobs_all_wait_for_a_quota(test: MemoryApp, queue: str) -> None:
    define(test, Limit(quota="1/d", per_lane=True), queue=queue).options(lane="acme").enqueue_many([(6,)] * 4)
    test.drain()
    assert test.app.inspector().why_lane(queue, "acme")[0].code == "key_quota"
    assert test.app.inspector().why_lane(queue, "bolt")[0].code == "lane_empty"


@pytest.mark.parametrize(("limits", "hint"), [({"quota": "9/d"}, "per_lane=True"), ({"weight": 3}, "set_weight")])
def test_says_where_a_misplaced_lane_option_belongs(limits: Any, hint: str) -> None:
    with pytest.raises(InvalidOptionError, match=hint):
        EchoMQ().limits("default", lanes={"acme": limits})


def test_estimate_for_a_shared_quota_outlasts_the_lanes_pace(test: MemoryApp) -> None:
    ask = define(test, Limit(quota="2/d"))
    ask.options(lane="acme").enqueue_many([()] * 13)
    test.drain()
    ask.options(lane="bolt").enqueue_many([()] * 2)
    store_usage(test.app, "default", [("acme", 9), ("bolt", 1)])
    test.run_for(1800)
    lanes = test.app.inspector().lane_usage("default").lanes
    assert [(lane.blocked, round((lane.clears_in or 0) / 86_400)) for lane in lanes] == [(10, 7), (2, 3)]
    test.app.jobs("default").pause()
    assert [lane.clears_in for lane in test.app.inspector().lane_usage("default").lanes] == [None, None]


def test_no_estimate_for_the_backlog_of_a_paused_task(test: MemoryApp) -> None:
    define(test).options(lane="acme").enqueue_many([()] * 3)
    test.app.jobs("default").pause_task("ask")
    test.drain()
    store_usage(test.app, "default", [("acme", 1)])
    [lane] = test.app.inspector().lane_usage("default").lanes
    assert (lane.blocked, lane.clears_in) == (3, None)
