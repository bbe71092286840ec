"""Unique jobs as applications use them, on the in-memory server."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pydantic
import pytest

from echomq import Context, DiscardedJob, EchoMQ, EnqueueRequest, Fail, Limit, Middleware, Snooze, Unique
from echomq.errors import InvalidOptionError, UsageError
from echomq.protocol import Cancelled, Duplicate, Gone
from echomq.testing import MemoryApp, memory_app


@pytest.fixture
def app() -> EchoMQ:
    return EchoMQ()


@pytest.fixture
def test(app: EchoMQ) -> Iterator[MemoryApp]:
    with memory_app(app) as started:
        yield started


@dataclass(frozen=True)
class Point:
    x: int


class Filter(pydantic.BaseModel):
    ids: set[int]
    limit: int = 10


def test_arguments_are_compared_by_value(app: EchoMQ) -> None:
    @app.task(unique=True)
    def work(
        number: float = 1, anything: Any = None, points: frozenset[Point] = frozenset(), query: Filter | None = None
    ) -> None: ...

    points = [Point(x) for x in range(50)]
    groups = [  # 0 and 8 collide in a small set, which therefore keeps their order.
        [work.message(), work.message(1), work.message(number=1.0, anything=None)],
        [work.message(2), work.message(number=2.0)],
        [work.message(anything={"a": 1, "b": {0, 8}}), work.message(anything={"b": {8, 0}, "a": 1})],
        [work.message(points=frozenset(points)), work.message(points=frozenset(points[::-1]))],
        [work.message(query=Filter(ids={0, 8})), work.message(query=Filter(ids={8, 0}, limit=10))],
        [work.message(query=Filter(ids={0, 8}, limit=11))],
        *([work.message(anything=value)] for value in (0, False, "0", [0, 8], [8, 0], {0: 8}, {8: 0}, b"0")),
    ]
    keys = [{message.unique_key() for message in group} for group in groups]
    assert [len(group) for group in keys] == [1] * len(groups)
    assert len(set().union(*keys)) == len(groups)


def test_keys_are_scoped_by_task_lane_and_queue(app: EchoMQ, test: MemoryApp) -> None:
    @app.task
    def one(number: int) -> None: ...

    @app.task
    def other(number: int) -> None: ...

    tasks = [one, other, one.options(lane="a"), one.options(lane="b"), one.options(queue="q")]
    first = [task.options(unique_key=7).enqueue(1) for task in tasks]
    second = [task.options(unique_key="7").enqueue(2) for task in tasks]
    assert [job.is_new for job in first + second] == [True] * 5 + [False] * 5
    assert first == second
    assert one.options(unique_key=7).options(unique=False).enqueue(1).is_new
    test.assert_enqueued_once(other.options(unique_key=7))
    test.assert_not_enqueued(other.options(unique_key=8))
    test.assert_not_enqueued(other.options(unique=False))


@pytest.mark.parametrize(("until", "runs"), [("finished", 2), ("started", 3)])
def test_duplicate_during_an_attempt_that_fails(app: EchoMQ, test: MemoryApp, until: Any, runs: int) -> None:
    attempts = []

    @app.task(unique=Unique(until=until), backoff=10)
    def work(ctx: Context) -> None:
        attempts.append(ctx.job_id)
        if len(attempts) == 1:
            work.enqueue()
            raise OSError

    job = work.enqueue()
    test.run_for(60, raise_errors=False)
    assert (len(attempts), attempts.count(job.job_id)) == (runs, 2)
    assert work.enqueue().is_new


def test_period_blocks_on_completed_jobs_but_not_dead_or_cancelled_ones(app: EchoMQ, test: MemoryApp) -> None:
    @app.task(unique=Unique(by=["host"], period=60))
    def alert(host: str, text: str) -> str:
        if not text:
            raise Fail("empty")
        return text

    alert.enqueue("a", "cancelled").cancel()
    alert.enqueue("a", "")
    test.drain(raise_errors=False)
    alert.enqueue("a", "first")
    test.run_for(59)
    assert alert.enqueue("a", "second").result() == "first"
    test.run_for(2)
    assert alert.enqueue("a", "third").is_new


def test_debounce_runs_the_latest_arguments_by_max_delay(app: EchoMQ, test: MemoryApp) -> None:
    saved = []

    @app.task(unique=Unique(by=[], debounce=5, max_delay=10), expires_in=1)
    def save(version: int) -> None:
        saved.append(version)

    for version in range(6):
        save.enqueue(version)
        test.run_for(3)
    assert saved == [3]
    status = save.handle(test.assert_enqueued_once(save).job_id).status()
    assert (status.duplicates, [reason.code for reason in status.reasons]) == (1, ["delayed", "debounced"])
    test.run_for(2)
    assert saved == [3, 5]


@pytest.mark.parametrize(("first", "second", "due"), [(86400, None, 0), (86400, 60, 60), (60, 86400, 60)])
def test_job_runs_at_the_earliest_time_requested(
    app: EchoMQ, test: MemoryApp, first: int, second: int | None, due: int
) -> None:
    @app.task(unique=True)
    def work() -> None: ...

    assert work.options(delay=first).enqueue() == work.options(delay=second).enqueue()
    if due:
        assert not test.run_for(due - 1)
    assert len(test.run_for(1)) == 1


@pytest.mark.parametrize("by_hand", [False, True])
def test_tick_runs_a_delayed_equivalent_job_now(app: EchoMQ, test: MemoryApp, by_hand: bool) -> None:
    @app.every(60)
    @app.task(name="refresh", unique=True)
    def refresh() -> None: ...

    job = refresh.options(delay=86400).enqueue()
    test.drain()
    if by_hand:
        app.schedules("default").run_now("refresh")
    assert [attempt.job_id for attempt in test.run_for(1 if by_hand else 61)] == [job.job_id]


@pytest.mark.parametrize("lane", [None, "acme"])
def test_duplicate_raises_the_priority_but_never_lowers_it(app: EchoMQ, test: MemoryApp, lane: str | None) -> None:
    @app.task(unique=True, lane=lane)
    def work(name: str) -> None: ...

    other, urgent = work.options(priority=1).enqueue("other"), work.enqueue("urgent")
    for priority in (5, -5):
        work.options(priority=priority).enqueue("urgent")
    assert [attempt.job_id for attempt in test.drain()] == [urgent.job_id, other.job_id]


@pytest.mark.parametrize("lane", [None, "acme"])
@pytest.mark.parametrize("backoff", [5, 60])  # The retry is due together with the new job, or after it.
@pytest.mark.parametrize("arrives", ["during the attempt", "during the backoff"])
def test_debounced_retry_does_not_overwrite_newer_arguments(
    app: EchoMQ, test: MemoryApp, arrives: str, backoff: int, lane: str | None
) -> None:
    saved: list[str] = []
    discarded: list[tuple[str, str]] = []

    class Discards(Middleware):
        def on_discard(self, job: DiscardedJob) -> None:
            discarded.append((job.job_id, job.reason))

    @app.task(unique=Unique(by=[], debounce=5), backoff=backoff, lane=lane)
    def save(ctx: Context, text: str) -> None:
        if text == "old" and ctx.attempt == 1:
            if arrives == "during the attempt":
                save.enqueue("new")
            raise OSError
        saved.append(text)

    app.add_middleware(Discards())
    old = save.enqueue("old")
    test.run_for(5, raise_errors=False)
    if arrives == "during the backoff":
        save.enqueue("new")
    test.run_for(120)
    assert (saved, discarded) == (["new"], [(old.job_id, "superseded")])


@pytest.mark.parametrize("ending", ["timeout", "signal", "cancellation"])
def test_debounced_job_does_not_replace_one_that_waits_between_steps(app: EchoMQ, test: MemoryApp, ending: str) -> None:
    effects: list[str] = []

    @app.task(unique=Unique(by=[], debounce=5))
    def publish(ctx: Context, text: str) -> None:
        ctx.step("hide", effects.append, f"hide {text}")
        ctx.wait_for_signal("go", timeout=60)
        ctx.step("show", effects.append, f"show {text}")

    old = publish.enqueue("old")
    test.run_for(5)
    new = publish.enqueue("new")
    test.run_for(20)
    assert new.status().follows == old.job_id
    assert effects == ["hide old"]
    if ending == "signal":
        old.signal("go")
    elif ending == "cancellation":
        old.cancel()
    test.run_for(200)
    assert effects == ["hide old", *([] if ending == "cancellation" else ["show old"]), "hide new", "show new"]


async def test_enqueue_many_drops_duplicates_among_its_items(app: EchoMQ, test: MemoryApp) -> None:
    @app.task(unique=True)
    def work(number: int) -> None: ...

    existing = await work.aenqueue(1)
    jobs = await work.aenqueue_many([(1,), (2,), (2,)])
    jobs += await work.aenqueue_many([work.options(delay=5).message(2), work.options(unique=False).message(2)])
    assert [job.is_new for job in jobs] == [False, True, False, False, True]
    assert jobs[:4] == [existing, jobs[1], jobs[1], jobs[1]]
    assert len(test.enqueued(work)) == 3
    status = await jobs[1].astatus()
    assert (status.duplicates, status.reasons[-1].code) == (2, "unique")


def defer_sends(app: EchoMQ) -> list[Callable[[], None]]:
    """Hold back every enqueue, as a transaction does, and return the sends."""
    pending: list[Callable[[], None]] = []

    class Transaction(Middleware):
        def on_enqueue(self, request: EnqueueRequest) -> None:
            request.defer(pending.append)

    app.add_middleware(Transaction())
    return pending


def test_deferred_duplicate_switches_to_the_existing_job(app: EchoMQ, test: MemoryApp) -> None:
    pending = defer_sends(app)

    @app.task(unique=True)
    def work() -> int:
        return 1

    first, second = work.enqueue(), work.enqueue()
    for send in pending:
        send()
    assert (first.is_new, second.is_new, second) == (True, False, first)
    assert first.status().duplicates == 1
    test.drain()
    assert second.result() == 1


@pytest.mark.usefixtures("test")
def test_id_is_refused_until_the_transaction_ends(app: EchoMQ) -> None:
    pending = defer_sends(app)

    @app.task(unique=True)
    def refund() -> None: ...

    first, second, cancelled, plain = refund.enqueue_many([(), (), (), refund.options(unique=False).message()])
    rolled_back = refund.enqueue()
    for job in (first, second, rolled_back):
        with pytest.raises(UsageError, match="on_commit"):
            _ = job.job_id
        with pytest.raises(UsageError, match="Cannot wait"):
            job.result()
        assert job.status().awaits_commit
        assert type(next(job.events())).__name__ == "JobChanged"
        assert next(job.output(keepalive=0.001)).type == "idle"
        assert refund.name in repr(job)
    assert plain.job_id
    assert first != second
    assert len({first, second}) == 2
    assert isinstance(cancelled.cancel(), Cancelled)

    pending[0]()
    pending.clear()

    assert second.job_id == first.job_id
    assert rolled_back.cancel() == Gone(rolled_back.job_id)


def test_schedule_skips_ticks_while_the_key_is_held_and_continues(app: EchoMQ) -> None:
    runs: list[int] = []

    @app.every(1)
    @app.task(name="refresh", unique=True)
    def refresh(ctx: Context) -> None:
        if ctx.attempt == 1 and ctx.job_id == manual.job_id:
            raise Snooze(5.5)
        runs.append(1)

    with memory_app(app) as test:
        manual = refresh.enqueue()
        test.drain()
        assert app.schedules("default").run_now("refresh") == Duplicate(manual.job_id)
        test.run_for(5)
        assert runs == []
        test.run_for(3)
        assert len(runs) == 4
        app.schedules("default").run_now("refresh")
        assert not refresh.enqueue().is_new


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("by", {"by": "user_id"}),
        ("until", {"until": "completed"}),
        ("period", {"period": 0}),
        ("period", {"period": 10**10}),
        ("max_delay", {"max_delay": 5}),
        ("max_delay", {"debounce": 5, "max_delay": 4}),
        ("until", {"debounce": 5, "until": "finished"}),
        ("period", {"debounce": 5, "period": 5}),
    ],
)
def test_invalid_policy_is_rejected(name: str, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidOptionError) as raised:
        Unique(**options)
    assert raised.value.name == name


def test_invalid_options_are_rejected_before_anything_is_enqueued(app: EchoMQ, test: MemoryApp) -> None:
    def work(ctx: Context, number: int) -> None: ...

    task: Any = app.task(work)
    mistakes: list[Callable[[], object]] = [
        lambda: app.task(name="typo", unique=Unique(by=["numbr"]))(work),
        lambda: task.options(unique="key"),
        lambda: task.options(unique_key=""),
        lambda: task.options(unique_key=1.5),
        lambda: task.options(unique_key="key", unique=False),
        lambda: task.options(unique_key="key").enqueue_many([(1,), (2,)]),
        lambda: task.enqueue_many([(1,), task.options(unique=Unique(by=["ctx"])).message(2)]),
    ]
    for mistake in mistakes:
        with pytest.raises(InvalidOptionError):
            mistake()
    assert test.enqueued() == []


@pytest.mark.parametrize("in_bulk", [False, True])
def test_expired_job_does_not_absorb_a_duplicate(app: EchoMQ, test: MemoryApp, in_bulk: bool) -> None:
    @app.task(unique=True, expires_in=60)
    def refresh() -> None: ...

    first = refresh.enqueue_many([()])[0] if in_bulk else refresh.enqueue()
    test.clock.advance(59)
    assert refresh.enqueue() == first
    test.clock.advance(2)
    second = refresh.enqueue()
    test.drain()
    assert [job.status().reasons[0].code for job in (first, second)] == ["expired", "completed"]


@pytest.mark.parametrize("has_step", [False, True])
def test_retry_past_its_expiry_only_blocks_if_it_will_run(app: EchoMQ, test: MemoryApp, has_step: bool) -> None:
    @app.task(unique=True, expires_in=60, backoff=3600)
    def refresh(ctx: Context) -> None:
        if has_step:
            ctx.step("first", lambda: 1)
        raise OSError

    first = refresh.enqueue()
    test.drain(raise_errors=False)
    test.clock.advance(61)
    assert (refresh.enqueue() == first) == has_step


@pytest.mark.parametrize("option", [{"unique": True}, {"expires_in": 60}], ids=str)
def test_node_is_refused_until_the_option_is_turned_off(app: EchoMQ, test: MemoryApp, option: dict[str, Any]) -> None:
    def work() -> int:
        return 7

    task: Any = app.task(**option)(work)
    with pytest.raises(InvalidOptionError) as raised:
        task.node()
    assert [raised.value.name] == [*option]
    workflow = task.options(**dict.fromkeys(option)).node().enqueue()
    test.drain()
    assert workflow.result() == 7


@pytest.mark.usefixtures("test")
def test_task_by_name_applies_the_uniqueness_of_a_defined_task(app: EchoMQ) -> None:
    @app.task(name="work", unique=True)
    def work(number: int) -> None: ...

    assert work.enqueue(1).job_id == app.task_by_name("work").enqueue(1).job_id


def test_duplicates_that_could_be_on_different_shards_are_refused() -> None:
    app = EchoMQ(queue="q", shards={"q": 3})

    @app.task(unique=True, limit=Limit(concurrency=1, key="user"))
    def work(user: int, doc: int) -> None: ...

    @app.task(unique=True)
    def tick() -> None: ...

    with memory_app(app):
        for task in (work, work.options(unique=Unique(by=["user"]))):
            assert [task.enqueue(1, 2).is_new for _ in range(2)] == [True, False]
        for task in (work.options(unique_key="k"), work.options(unique=Unique(by=["doc"]))):
            with pytest.raises(InvalidOptionError) as raised:
                task.enqueue(1, 2)
            assert raised.value.name == "unique"
        with pytest.raises(InvalidOptionError) as raised:
            app.schedule("s", tick.message(), every=60)
        assert raised.value.name == "lane"
        app.schedule("s", tick.options(lane="a").message(), every=60)
