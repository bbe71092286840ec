"""Limits per task and key, on the in-memory server and its simulated clock."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from echomq import BatchItem, Context, EchoMQ, Fail, JobState, Limit, Task, Unique
from echomq.engine.tasks.message import build_job
from echomq.errors import InvalidArgumentsError, InvalidOptionError, InvalidTaskError, ValidationError
from echomq.protocol import Claimed
from echomq.testing import MemoryApp, memory_app
from echomq.workflows import chain


@dataclass
class Order:
    id: int


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ(shards={"sharded": 4})) as test:
        yield test


def define(test: MemoryApp, limit: Limit | None, log: list[Any], **options: Any) -> Task[..., None]:
    """Return a task that logs its steps. The step "flaky" fails once, and "fatal" is dead-lettered."""

    def ship(ctx: Context, order_id: int, step: str = "") -> None:
        if step == "fatal":
            raise Fail("no such order")
        if step == "flaky" and ctx.attempt == 1:
            raise ConnectionError
        log.append((order_id, step))

    return test.app.task(**{"name": "ship", "limit": limit, "backoff": 10, **options})(ship)


def codes(test: MemoryApp, handle: Any) -> list[str]:
    return [reason.code for reason in test.app.inspector().why(handle.job_id)]


@pytest.mark.parametrize("queue", ["default", "sharded"])
def test_order_holds_across_a_retry_and_only_within_a_key(test: MemoryApp, queue: str) -> None:
    log: list[Any] = []
    ship = define(test, Limit(ordered=True, key="order_id"), log, queue=queue)
    _, second, *_ = ship.enqueue_many([(1, "flaky"), *[(1, step) for step in "bcdef"], (2, "a")])
    assert len(test.drain(raise_errors=False)) == 2
    assert (log, codes(test, second)) == ([(2, "a")], ["behind_job", "blocked"])
    report = test.run_for(10)
    assert [step for _, step in log[1:]] == ["flaky", *"bcdef"]
    assert [attempt.attempt for attempt in report] == [2, 1, 1, 1, 1, 1]


def test_blocked_job_uses_no_attempt_and_names_the_dead_job_ahead(test: MemoryApp) -> None:
    log: list[Any] = []
    ship = define(test, Limit(ordered=True, per_lane=True), log, max_attempts=1).options(lane="acme")
    first, second = ship.enqueue(1, "fatal"), ship.enqueue(2)
    test.run_for(3600)
    assert (second.status().state, second.status().attempts) == (JobState.BLOCKED, 0)
    assert codes(test, second) == ["behind_dead_job", "blocked"]
    test.app.jobs("default").remove(first.job_id)
    test.drain()
    assert log == [(2, "")]


def test_tasks_share_a_named_limit(test: MemoryApp) -> None:
    log: list[Any] = []
    ship = define(test, Limit(ordered=True, key="order_id", name="orders"), log)

    @test.app.task(name="bill", limit=Limit(ordered=True, key="order.id", name="orders"))
    def bill(order: Order) -> None:
        log.append((order.id, "bill"))

    ship.options(delay=5).enqueue(7)
    bill.enqueue(Order(7))
    test.run_for(5)
    assert log == [(7, ""), (7, "bill")]
    with pytest.raises(InvalidTaskError):
        define(test, Limit(concurrency=2, name="orders"), log, name="refund")


@pytest.mark.parametrize("queue", ["default", "sharded"])
def test_declared_limit_counts_the_blocked_jobs_of_all_keys(test: MemoryApp, queue: str) -> None:
    ship, jobs = define(test, Limit(ordered=True, key="order_id"), [], queue=queue), test.app.jobs(queue)

    def count_blocked() -> int:
        (info,) = jobs.get_task_limits()
        assert info.blocked == test.app.inspector().queue_info(queue).blocked
        return info.blocked

    handles = ship.enqueue_many([(order_id, step) for step in ("flaky", "a", "b") for order_id in range(3)])
    test.drain(raise_errors=False)
    assert count_blocked() == 6
    jobs.cancel(handles[3].job_id)
    jobs.promote_now(handles[4].job_id)
    jobs.reschedule(handles[5].job_id, delay_ms=5000)
    assert (count_blocked(), handles[5].status().state) == (3, JobState.DELAYED)
    test.run_for(5)
    assert count_blocked() == 5
    test.run_for(5)
    assert count_blocked() == 0


def test_rate_applies_to_each_key(test: MemoryApp) -> None:
    log: list[Any] = []
    ship = define(test, Limit(rate="2/m", key="order_id"), log)
    _, second, third, _ = ship.enqueue_many([(1,), (1,), (1,), (2,)])
    assert len(test.drain()) == 2
    assert codes(test, second)[0] == codes(test, third)[0] == "key_rate_limit"
    assert [len(test.run_for(seconds)) for seconds in (29, 1, 29, 1)] == [0, 1, 0, 1]


def test_expired_jobs_use_no_tokens_and_do_not_hold_up_the_others(test: MemoryApp) -> None:
    log: list[Any] = []
    ship = define(test, Limit(rate="1/m"), log)
    ship.options(expires_in=30).enqueue_many([(1,), (2,), (3,)])
    ship.enqueue(4)
    test.run_for(60)
    assert [order_id for order_id, _ in log] == [1, 4]


@pytest.mark.parametrize("queue", ["default", "sharded"])
def test_operator_pauses_limits_and_frees_jobs_that_already_wait(test: MemoryApp, queue: str) -> None:
    log: list[Any] = []
    ship, other = define(test, None, log, queue=queue), define(test, None, log, queue=queue, name="other")
    handles, jobs = ship.enqueue_many([(number,) for number in range(12)]), test.app.jobs(queue)
    other.enqueue(99)
    assert [jobs.pause_task("ship"), jobs.pause_task("ship")] == [True, False]
    assert codes(test, handles[0])[0] == "task_paused"
    test.drain()
    assert (log, codes(test, handles[0])) == ([(99, "")], ["task_paused", "blocked"])
    jobs.set_task_limits("ship", rate="1/h")
    (info,) = jobs.get_task_limits()
    assert (info.paused, str(info.rate), info.blocked) == (True, "1/h", 12)
    assert test.app.inspector().queue_info(queue).blocked == len(test.enqueued(ship)) == 12
    jobs.resume_task("ship")
    started = len(test.drain())
    assert 1 <= started <= len(jobs.shards())
    jobs.set_task_limits("ship", rate=None)
    assert (len(test.drain()), jobs.get_task_limits()) == (12 - started, [])


@pytest.mark.parametrize("new_limit", [None, Limit(ordered=True, on_dead="skip", key="order_id")])
def test_deploy_that_changes_a_limit_frees_its_blocked_jobs(test: MemoryApp, new_limit: Limit | None) -> None:
    log: list[Any] = []
    ship = define(test, Limit(ordered=True, key="order_id"), log)
    ship.enqueue_many([(order_id, step) for order_id in range(3) for step in ("fatal", "a", "b")])
    test.run_for(3600)
    assert log == []
    object.__setattr__(ship.definition, "limit", new_limit)
    # The old release may still be running elsewhere, so a removal takes a minute.
    assert len(test.drain()) == (0 if new_limit is None else 6)
    test.run_for(61)
    assert len(log) == 6


def test_deploy_that_adds_an_order_keeps_the_waiting_jobs_ahead(test: MemoryApp) -> None:
    log: list[Any] = []
    ship = define(test, None, log)
    ship.enqueue_many([(1, "flaky"), (2,)])
    object.__setattr__(ship.definition, "limit", Limit(ordered=True))
    ship.enqueue_many([(3,), (4,), (5,)])
    test.app.task_by_name("ship").enqueue(6)
    test.run_for(10, raise_errors=False)
    assert [order_id for order_id, _ in log] == [1, 2, 3, 4, 5, 6]


def test_deploy_that_adds_a_key_runs_the_waiting_jobs_that_lack_it(test: MemoryApp) -> None:
    @test.app.task(name="bill")
    def bill(order: dict[str, int]) -> None: ...

    handle = bill.enqueue({})
    object.__setattr__(bill.definition, "limit", Limit(concurrency=1, key="order.id"))
    test.drain()
    assert handle.status().state is JobState.COMPLETED


def test_ordered_job_soon_follows_one_that_a_worker_without_the_limit_ran(test: MemoryApp) -> None:
    ship, old_worker = define(test, Limit(ordered=True), []), test.app.jobs("default").consumer
    ship.enqueue_many([(1,), (2,)])
    first = old_worker.claim(lease_ms=60_000)
    assert isinstance(first, Claimed)
    assert len(test.drain()) == 0
    old_worker.complete(first.job_id, first.token)
    assert len(test.run_for(6)) == 1


@pytest.mark.parametrize("end", ["cancel", "remove", "corrupt", "crash"])
def test_successor_starts_at_once_if_the_job_ahead_ends_without_starting(test: MemoryApp, end: str) -> None:
    log: list[Any] = []
    ship = define(test, Limit(ordered=True, on_dead="skip" if end in ("corrupt", "crash") else "block"), log)
    first, jobs = ship.options(delay=10, max_attempts=1).enqueue(1).job_id, test.app.jobs("default")
    ship.enqueue(2)
    assert len(test.drain()) == 0
    jobs.promote_now(first)
    if end == "corrupt":
        jobs.update_data(first, b"\xc1")
    else:
        claimed = jobs.consumer.claim(lease_ms=1000)
        assert isinstance(claimed, Claimed)
        if end != "crash":
            getattr(jobs, end)(first)
            jobs.consumer.release(first, claimed.token)
    test.run_for(2, raise_errors=False)
    assert log == [(2, "")]


def test_blocked_job_that_has_not_started_still_absorbs_duplicates(test: MemoryApp) -> None:
    ship = define(test, None, [], unique=Unique(until="started"))
    test.app.jobs("default").pause_task("ship")
    first = ship.enqueue(1)
    test.drain()
    assert ship.enqueue(1).job_id == first.job_id


@pytest.mark.parametrize("queue", ["default", "sharded"])
def test_draining_deletes_blocked_jobs_like_pending_ones(test: MemoryApp, queue: str) -> None:
    ship, jobs, lanes = define(test, None, [], queue=queue), test.app.jobs(queue), test.app.lanes(queue)
    jobs.pause_task("ship")
    delayed = ship.options(delay=60).enqueue(0)
    ship.options(lane="only-blocked").enqueue(0)
    for lane in (None, "acme", "globex"):
        ship.options(lane=lane).enqueue_many([(1,), (2,), (3,)])
    test.drain()
    for lane in (None, "acme", "globex"):
        ship.options(lane=lane).enqueue(4)
    assert lanes.purge("acme") == 4
    assert len(test.enqueued()) == 10
    assert jobs.purge() == 9
    assert [job.job_id for job in test.enqueued()] == [delayed.job_id]
    assert jobs.purge(scheduled=True) == 1


@pytest.mark.extended
def test_draining_finds_the_blocked_jobs_of_a_lane_behind_those_of_others(test: MemoryApp) -> None:
    ship = define(test, None, [])
    test.app.jobs("default").pause_task("ship")
    ship.enqueue_many([(number,) for number in range(1000)])
    ship.options(lane="acme").enqueue(1)
    test.drain()
    assert test.app.lanes("default").purge("acme") == 1


def test_batch_task_can_be_paused(test: MemoryApp) -> None:
    @test.app.batch_task(name="index")
    def index(items: list[BatchItem[int]]) -> None: ...

    index.enqueue_many([(1,), (2,)])
    test.app.jobs("default").pause_task("index")
    assert len(test.drain()) == 0
    test.app.jobs("default").resume_task("index")
    assert len(test.drain()) == 2


@pytest.mark.parametrize("key", [7, "7", b"\xff", float("inf"), (1, None), {1: 2.5}])
def test_key_does_not_depend_on_the_encoding(test: MemoryApp, key: object) -> None:
    def ship(order: Any) -> None: ...

    limit = Limit(rate="1/m", key="order", name="orders")
    test.app.task(name="a", limit=limit)(ship).enqueue(key)
    test.app.task(name="b", limit=limit, encoding="msgpack")(ship).enqueue(key)
    assert len(test.drain()) == 1


def test_key_is_not_stored_in_clear(test: MemoryApp) -> None:
    ship = define(test, Limit(concurrency=1, key="step"), [])
    assert "hunter2" not in str(build_job(ship.message(1, "hunter2"), test.app.jobs("default").mint(), b"").limiter)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"concurrency": 0},
        {"concurrency": 1001},
        {"rate": "fast"},
        {"concurrency": 1, "key": "a b"},
        {"concurrency": 1, "key": len},
        {"concurrency": 1, "name": "a:b"},
        {"concurrency": 2, "ordered": True},
        {"concurrency": 1, "on_dead": "skip"},
    ],
)
def test_invalid_limit_is_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(ValidationError):
        Limit(**options)


def test_key_without_a_limit_gets_a_valid_example() -> None:
    with pytest.raises(ValidationError, match=r"Limit\(concurrency=1, key='account'\)"):
        Limit(key="account")


def test_limit_that_cannot_be_enforced_is_rejected_before_anything_is_written(test: MemoryApp) -> None:
    with pytest.raises(InvalidOptionError, match="order_id, step"):
        define(test, Limit(concurrency=1, key="order"), [])
    with pytest.raises(InvalidOptionError, match="unique"):
        define(test, Limit(ordered=True), [], unique=True)
    with pytest.raises(InvalidArgumentsError):
        define(test, Limit(concurrency=1, key="order_id.missing"), [], name="a").enqueue(1)
    sharded = define(test, Limit(concurrency=1, key="order_id"), [], queue="sharded")
    with pytest.raises(InvalidOptionError, match="per_lane"):
        sharded.enqueue_many([sharded.message(1), sharded.options(lane="acme").message(1)])
    for enqueue in (
        lambda: chain(sharded.node(1)).enqueue(),
        lambda: test.app.schedule("hourly", sharded.message(1), every=3600),
        lambda: test.app.every(3600, args=(1,))(sharded),
    ):
        with pytest.raises(InvalidOptionError, match="per_lane"):
            enqueue()
    with pytest.raises(InvalidOptionError, match="number of shards"):
        test.app.jobs("sharded").set_task_limits("ship", concurrency=3)
    assert (test.enqueued(), test.app.jobs("sharded").get_task_limits()) == ([], [])
