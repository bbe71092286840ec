"""Running a durable job again from one of its steps."""

import asyncio
import inspect
import json
import re
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NoReturn

import pytest

from echomq import Context, EchoMQ, Fail, Limit, Worker
from echomq.cli.exit_codes import ExitCode
from echomq.errors import EchoMQError, JobFailedError
from echomq.features.admin.bulk.selection import BulkProgress
from echomq.protocol import Duplicate
from echomq.protocol.ids import JobId
from echomq.testing import MemoryApp, memory_app
from echomq.workflows import chain
from tests.support.cli import cli
from tests.support.durable import DAY, as_sync, each_join
from tests.support.servers import RealServer
from tests.support.topologies import wait_until

KEYS = f"{'k' * 64},hash:{'h' * 64}"
KINDS = ["thread", pytest.param("process", marks=pytest.mark.slow)]

tasks = EchoMQ("valkey://127.0.0.1:1")


@tasks.task(name="thread")
def charge_daily(ctx: Context, directory: str) -> None:
    day = Path(directory, "day").read_text()
    ctx.step(f"charge {day}", lambda: Path(directory, f"charge {day}").touch())
    ctx.step("book", lambda: day != "day 1" or fail())


@tasks.task(name="process", executor="process")
def charge_daily_in_a_process(ctx: Context, directory: str) -> None:
    charge_daily(ctx, directory)


class Shop:
    """Records the calls of steps. The quote is bad until `is_fixed`, and `book` fails for good on a bad one."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.keys: list[tuple[str, str]] = []
        self.is_fixed = False

    def step(self, ctx: Context, name: str, function: Callable[[], Any] = lambda: "done", **options: Any) -> Any:
        def call() -> Any:
            self.calls.append(name)
            self.keys.append((name, ctx.idempotency_key(name)))
            return function()

        return (ctx.options(**options) if options else ctx).step(name, call)

    def quote_and_book(self, ctx: Context, **options: Any) -> None:
        quote = self.step(ctx, "quote", lambda: "good" if self.is_fixed else "bad", **options)
        self.step(ctx, "book", lambda: quote == "good" or fail())

    def order(self, ctx: Context) -> str:
        payment = self.step(ctx, "charge", lambda: "payment-7")
        self.quote_and_book(ctx)
        self.step(ctx, "mail")
        return str(payment)

    def refund(self, _: object) -> None:
        self.calls.append("refund")

    def fix(self) -> None:
        self.is_fixed = True
        self.calls.clear()


def fail() -> NoReturn:
    raise Fail("rejected")


@pytest.fixture
def shop() -> Shop:
    return Shop()


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app() as test:
        yield test


def run(test: MemoryApp, function: Callable[[Context], Any], **options: Any) -> JobId:
    """Run a job until it has ended or waits for a signal."""

    def sync_task(ctx: Context) -> None:
        function(ctx)

    async def async_task(ctx: Context) -> None:
        await function(ctx)

    task: Any = async_task if inspect.iscoroutinefunction(function) else sync_task
    job_id: JobId = test.app.task(name="order", **options)(task).enqueue().job_id
    test.drain(raise_errors=False)
    return job_id


def rerun(test: MemoryApp, job_id: JobId, step: str, **options: Any) -> BulkProgress:
    result = test.app.bulk().rerun([job_id], from_step=step, **options)
    test.drain(raise_errors=False)
    return result


def state(test: MemoryApp, job_id: JobId) -> str:
    details = test.app.inspector().job(job_id)
    assert details is not None
    return details.record.state


@pytest.mark.parametrize("keys", ["none", KEYS], ids=["plain", "encrypted"])
def test_operator_replaces_a_bad_reply_without_paying_twice(
    own_server: RealServer, shop: Shop, keys: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ECHOMQ_ENCRYPTION_KEYS", keys)
    with EchoMQ(own_server.url) as app:

        @app.task
        def order(ctx: Context) -> str:
            return shop.order(ctx)

        job, jobs = order.options(lane="acme").enqueue(), app.jobs("default")
        with Worker(app), pytest.raises(JobFailedError):
            job.result(60)
        shop.fix()
        original = job.status().journal.steps

        refused = cli(f"job rerun {job.job_id} --from-step quote", code=ExitCode.NOT_CONFIRMED)
        assert "keep their results: charge." in refused.stderr
        assert "run again: quote, book." in refused.stderr
        assert "nothing undoes them first: quote." in refused.stderr
        assert app.inspector().count("tag:rerun") == 0

        copies = json.loads(cli(f"job rerun {job.job_id} --from-step quote --yes --json").stdout)["copies"]
        copy = order.handle(copies[str(job.job_id)])
        with EchoMQ(own_server.url, encryption_keys="none") as outsider:
            assert ("payment-7" in repr(outsider.jobs("default").get_job(copy.job_id))) == (keys == "none")
        with Worker(app):
            assert copy.result(60) == "payment-7"
            wait_until(
                lambda: app.inspector().count("lane:acme tag:rerun state:completed") and app.inspector().workers()
            )
            cli(f"job rerun {copy.job_id} --force", code=ExitCode.NOT_CONFIRMED)  # Without a step, it would pay again.

        assert shop.calls == ["quote", "book", "mail"]
        assert len({key for _, key in shop.keys}) == len(shop.keys)
        assert job.status().journal.steps == original
        assert isinstance(jobs.reprocess(job.job_id, force=True), Duplicate)
        assert str(copy.job_id) in cli(f"job why {job.job_id}").stdout


def test_process_without_the_keys_makes_no_copy(own_server: RealServer, shop: Shop) -> None:
    with EchoMQ(own_server.url, encryption_keys=KEYS) as app:

        @app.task
        def order(ctx: Context) -> str:
            return shop.order(ctx)

        with Worker(app), pytest.raises(JobFailedError):
            (job := order.enqueue()).result(60)
    with EchoMQ(own_server.url) as outsider:
        assert outsider.bulk().rerun([job.job_id], from_step="quote").skipped == {"encrypted": 1}


def test_job_gets_one_copy_at_a_time(test: MemoryApp, shop: Shop) -> None:
    job_id = run(test, shop.order)

    def overtake(_progress: object) -> bool:
        assert rerun(test, job_id, "quote").changed == 1
        return True

    assert rerun(test, job_id, "quote", confirm=overtake).skipped == {"copied": 1}
    refused = rerun(test, job_id, "quote", force=True)  # The copy is dead too.
    assert (refused.skipped, "already has the copy JOB" in refused.notes[0]) == ({"copied": 1}, True)

    shop.fix()
    result = test.app.bulk().rerun("queue:default", from_step="quote")
    test.drain()
    assert (result.changed, result.skipped, shop.calls) == (1, {"copied": 1}, ["quote", "book", "mail"])
    assert test.app.bulk().retry("queue:default", dry_run=True).skipped == {"replaced": 2}

    (first_copy,) = result.copies
    assert rerun(test, first_copy, "mail", allow_ambiguous=True).skipped == {"rerun": 1}
    assert rerun(test, first_copy, "quote", force=True).changed == 1


@pytest.mark.parametrize("has_completed", [False, True])
def test_job_gets_no_copy_beside_that_of_its_copy(test: MemoryApp, shop: Shop, has_completed: bool) -> None:
    job_id, bulk = run(test, shop.order), test.app.bulk()
    shop.is_fixed = has_completed
    copy_id = rerun(test, job_id, "quote").copies[job_id]
    assert bulk.rerun([copy_id], from_step="quote", force=True).changed == 1
    assert bulk.remove("queue:default tag:rerun state:dead").changed == 0
    assert bulk.rerun([job_id], from_step="quote", force=True).skipped == {"copied": 1}
    shop.fix()
    test.drain()
    bulk.remove("queue:default tag:rerun state:dead")
    assert rerun(test, job_id, "quote", force=True).changed == 1


def test_copy_cannot_be_moved_out_of_its_originals_reach(test: MemoryApp, shop: Shop) -> None:
    job_id = run(test, shop.order)
    copy_id = test.app.bulk().rerun([job_id], from_step="charge").copies[job_id]  # It starts without any step.
    assert test.app.bulk().move([copy_id], to="other").skipped == {"steps": 1}
    assert rerun(test, job_id, "charge", force=True).skipped == {"copied": 1}


def test_job_that_has_run_since_the_preview_is_not_copied(test: MemoryApp, shop: Shop) -> None:
    job_id = run(test, shop.order)

    def retry(_progress: object) -> bool:
        test.app.bulk().retry([job_id])
        test.drain(raise_errors=False)
        return True

    assert rerun(test, job_id, "quote", confirm=retry).skipped == {"left_state": 1}


def test_preview_counts_the_steps_of_the_selected_jobs(test: MemoryApp, shop: Shop) -> None:
    @test.app.task
    def order(ctx: Context, has_gift: bool) -> None:
        if has_gift:
            shop.step(ctx, "wrap")
        shop.order(ctx)

    order.enqueue_many([(True,), (False,)])
    test.drain(raise_errors=False)

    preview = test.app.bulk().rerun("queue:default", from_step="quote", dry_run=True)
    assert (preview.selected, test.app.inspector().count("tag:rerun")) == (2, 0)
    assert "charge, wrap (1 job)." in preview.notes[0]
    assert (
        test.app.bulk().rerun("queue:default", from_step="quote", dry_run=True, limit=1).notes[0].endswith(": charge.")
    )
    assert test.app.bulk().rerun("queue:default", from_step="wrap", dry_run=True).skipped == {"step_not_found": 1}


def test_unfinished_job_is_not_copied(test: MemoryApp, shop: Shop) -> None:
    job_id = run(test, lambda ctx: (shop.step(ctx, "quote"), ctx.sleep("wait", 60)))
    assert rerun(test, job_id, "quote", allow_ambiguous=True).skipped == {"sleeping": 1}


@pytest.mark.parametrize(("does_undo_fail", "reason"), [(False, "undone"), (True, "undo_incomplete")])
def test_job_whose_undo_was_called_is_refused(test: MemoryApp, shop: Shop, does_undo_fail: bool, reason: str) -> None:
    def order(ctx: Context) -> None:
        shop.step(ctx, "charge", undo=(lambda _: fail()) if does_undo_fail else shop.refund)
        shop.quote_and_book(ctx)

    assert rerun(test, run(test, order), "quote", allow_ambiguous=True).skipped == {reason: 1}


@pytest.mark.parametrize("ending", ["dead", "completed"])
def test_job_that_was_retried_after_its_undo_is_refused(test: MemoryApp, shop: Shop, ending: str) -> None:
    def order(ctx: Context) -> None:
        shop.step(ctx, "charge", undo=shop.refund)
        shop.step(ctx, "book", lambda: shop.is_fixed or fail())

    job_id = run(test, order)
    shop.is_fixed = ending == "completed"
    test.app.bulk().retry([job_id], force=True)
    test.drain(raise_errors=False)
    assert state(test, job_id) == ending
    assert rerun(test, job_id, "book", force=True).skipped == {"undone": 1}  # The copy would keep a refunded charge.


def test_copy_only_undoes_its_own_steps(test: MemoryApp, shop: Shop) -> None:
    def order(ctx: Context) -> None:
        shop.step(ctx, "charge", undo=shop.refund)
        shop.step(ctx, "reserve", undo=lambda _: shop.calls.append("release"))
        shop.step(ctx, "ship", lambda: shop.is_fixed and fail(), irreversible=True)
        shop.quote_and_book(ctx)

    job_id = run(test, order)
    shop.fix()
    rerun(test, job_id, "reserve")
    assert shop.calls == ["reserve", "ship", "release"]  # The first shipment stands, and so does its payment.


def test_completed_job_is_run_again_from_the_history(test: MemoryApp, shop: Shop) -> None:
    def order(ctx: Context) -> None:
        shop.step(ctx, "charge", undo=shop.refund)
        shop.quote_and_book(ctx)

    shop.fix()
    job_id = run(test, order)
    shop.calls.clear()
    shop.is_fixed = False
    assert test.app.bulk().rerun("queue:default", from_step="quote").selected == 0
    assert test.app.bulk().rerun("queue:default state:completed", from_step="quote").changed == 1
    test.drain(raise_errors=False)
    assert shop.calls == ["quote", "book"]  # The copy has failed, but the original's payment is not refunded.
    assert rerun(test, job_id, "quote").skipped == {"copied": 1}


@pytest.mark.parametrize(
    ("size", "count", "options"), [(2_000, 1, {}), (1, 101, {}), (1, 1, {"result_ttl": None})], ids=str
)
def test_completed_job_needs_all_earlier_results(
    test: MemoryApp, shop: Shop, size: int, count: int, options: dict[str, Any]
) -> None:
    def order(ctx: Context) -> None:
        for index in range(count):
            shop.step(ctx, f"charge-{index}", lambda: "x" * size)
        shop.step(ctx, "quote")

    assert rerun(test, run(test, order, **options), "quote", allow_ambiguous=True).skipped == {"steps_not_kept": 1}


def test_signals_follow_the_steps_that_received_them(test: MemoryApp, shop: Shop) -> None:
    received: list[object] = []

    def order(ctx: Context) -> None:
        paid = ctx.wait_for_signal("paid", timeout=60)
        quote = shop.step(ctx, "quote", lambda: shop.is_fixed)
        approved = ctx.wait_for_signal("approved", timeout=60)
        shop.step(ctx, "book", lambda: quote or fail())
        received.extend(each and each.value for each in (paid, approved, ctx.wait_for_signal("packed", timeout=60)))

    job_id, jobs = run(test, order), test.app.jobs("default")
    for name in ("paid", "approved", "packed"):
        jobs.signal(job_id, name, b'"first"', key="event")
    test.drain(raise_errors=False)
    shop.fix()

    result = rerun(test, job_id, "quote")
    assert "These waits need a new signal: approved." in result.notes
    assert state(test, result.copies[job_id]) == "awaiting_signal"
    assert isinstance(jobs.signal(job_id, "approved", b'"first"', key="event"), Duplicate)
    assert jobs.signal(job_id, "approved", b'"second"', key="new event").job_id == result.copies[job_id]
    test.drain()
    assert received == ["first", "second", "first"]


@pytest.mark.parametrize("is_bulk", [False, True])
def test_cancelling_the_original_stops_its_copy_before_it_starts(test: MemoryApp, shop: Shop, is_bulk: bool) -> None:
    job_id = run(test, shop.order)
    shop.fix()
    copy_id = test.app.bulk().rerun([job_id], from_step="quote").copies[job_id]

    assert test.app.bulk().cancel([job_id]).changed if is_bulk else test.app.jobs("default").cancel(job_id)
    test.drain(raise_errors=False)
    assert (state(test, copy_id), shop.calls) == ("cancelled", [])


def test_copies_that_form_a_cycle_are_not_followed_forever(own_server: RealServer, shop: Shop) -> None:
    with EchoMQ(own_server.url) as app:

        @app.task
        def order(ctx: Context) -> str:
            return shop.order(ctx)

        with Worker(app), pytest.raises(JobFailedError):
            (job := order.enqueue()).result(60)
        jobs = app.jobs("default")
        own_server.execute("HSET", jobs.keys.job(job.job_id).decode(), "rerun_as", str(job.job_id))

        with pytest.raises(EchoMQError, match="rerun_as"):
            jobs.signal(job.job_id, "paid")
        with pytest.raises(EchoMQError, match="rerun_as"):
            jobs.cancel(job.job_id)


def test_steps_inside_the_chosen_step_are_repeated_with_it(test: MemoryApp, shop: Shop) -> None:
    def order(ctx: Context) -> None:
        ctx.step("pay", lambda: shop.step(ctx, "charge"))
        is_good = ctx.step("plan", lambda: ctx.step("ask", lambda: shop.step(ctx, "quote", lambda: shop.is_fixed)))
        shop.step(ctx, "book", lambda: is_good or fail())

    job_id = run(test, order)
    shop.fix()
    refused = rerun(test, job_id, "quote", allow_ambiguous=True)
    assert (refused.skipped, "its step plan." in refused.notes[0]) == ({"inner_step": 1}, True)
    rerun(test, job_id, "plan")
    assert shop.calls == ["quote", "book"]


@pytest.mark.parametrize(("step", "calls"), [("items", ["1", "2", "quote", "book"]), ("quote", ["quote", "book"])])
def test_loop_is_kept_or_repeated_as_a_whole(test: MemoryApp, shop: Shop, step: str, calls: list[str]) -> None:
    def order(ctx: Context) -> None:
        for item in ctx.iterate("items", ["1", "2"]):
            shop.step(ctx, item)
        shop.quote_and_book(ctx)

    job_id = run(test, order)
    shop.fix()
    assert rerun(test, job_id, "2", allow_ambiguous=True).skipped == {"inner_step": 1}
    rerun(test, job_id, step)
    assert shop.calls == calls


def test_handled_failure_is_kept(test: MemoryApp, shop: Shop) -> None:
    def order(ctx: Context) -> None:
        try:
            shop.step(ctx, "card", lambda: 1 / 0, max_attempts=1)
        except ZeroDivisionError:
            shop.step(ctx, "invoice")
        shop.quote_and_book(ctx)

    job_id = run(test, order)
    shop.fix()
    rerun(test, job_id, "quote")
    assert shop.calls == ["quote", "book"]


@pytest.mark.parametrize(
    ("order_of_branches", "is_refused"), [(("charge", "quote"), False), (("quote", "charge"), True)]
)
def test_concurrent_step_is_only_repeated_if_allowed(
    test: MemoryApp, shop: Shop, order_of_branches: tuple[str, str], is_refused: bool
) -> None:
    def order(ctx: Context) -> None:
        for name in order_of_branches:  # This fixes the order in which the branches finish.
            branch = threading.Thread(target=shop.step, args=(ctx, name))
            branch.start()
            branch.join()
        shop.step(ctx, "book", lambda: shop.is_fixed or fail())

    job_id = run(test, order)
    shop.fix()
    assert rerun(test, job_id, "quote").skipped == ({"concurrent_step": 1} if is_refused else {})
    if is_refused:
        assert "run again: quote, charge, book." in rerun(test, job_id, "quote", allow_ambiguous=True).notes[0]
    assert ("charge" in shop.calls) == is_refused


def test_step_after_a_failed_branch_is_refused(test: MemoryApp) -> None:
    async def order(ctx: Context) -> None:
        has_quote_begun = asyncio.Event()

        async def card() -> None:
            await has_quote_begun.wait()
            fail()

        async def quote() -> None:
            has_quote_begun.set()
            await asyncio.wait([failed])

        failed = asyncio.ensure_future(ctx.astep("card", card))
        await asyncio.gather(failed, ctx.astep("quote", quote))

    assert rerun(test, run(test, order), "quote", allow_ambiguous=True).skipped == {"unfinished_step": 1}


@pytest.mark.parametrize("has_completed", [False, True])
def test_checkpoint_is_only_dropped_if_allowed(test: MemoryApp, shop: Shop, has_completed: bool) -> None:
    seen: list[object] = []

    def order(ctx: Context) -> None:
        seen.append(ctx.checkpoint_value)
        ctx.checkpoint("page 9")
        shop.quote_and_book(ctx)

    shop.is_fixed = has_completed
    job_id = run(test, order)
    assert rerun(test, job_id, "quote", force=True).skipped == {"checkpoint": 1}
    assert (rerun(test, job_id, "quote", allow_ambiguous=True).changed, seen) == (1, [None, None])


@pytest.mark.parametrize("kind", ["workflow", "name"])
def test_step_that_belongs_to_the_job_is_not_kept(test: MemoryApp, shop: Shop, kind: str) -> None:
    @test.app.task
    def child() -> None: ...

    def order(ctx: Context) -> None:
        if kind == "workflow":
            ctx.wait_for("child", chain(child.node()))
        else:
            shop.step(ctx, f"charge-{ctx.job_id}")
        shop.quote_and_book(ctx)

    assert rerun(test, run(test, order), "quote", allow_ambiguous=True).skipped == {"bound_step": 1}


def test_wait_for_a_workflow_in_a_loop_is_only_repeated_with_the_loop(test: MemoryApp, shop: Shop) -> None:
    @test.app.task
    def child() -> None:
        shop.calls.append("child")

    def order(ctx: Context) -> None:
        for item in ctx.iterate("items", ["1"]):
            ctx.wait_for(item, chain(child.node()))
        shop.quote_and_book(ctx)

    job_id = run(test, order)
    shop.fix()
    for step, reason in (("1", "inner_step"), ("quote", "bound_step")):
        refused = rerun(test, job_id, step)
        assert (refused.skipped, "its step items." in refused.notes[0]) == ({reason: 1}, True)
    rerun(test, job_id, "items")
    assert shop.calls == ["child", "quote", "book"]


def error_of(test: MemoryApp, job_id: JobId) -> str:
    with pytest.raises(JobFailedError) as caught:
        test.app.task_by_name("order").handle(job_id).result(0)
    return str(caught.value)


@pytest.mark.parametrize("has_completed", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
def test_copy_stops_before_a_kept_step_that_has_another_name(
    test: MemoryApp, shop: Shop, has_completed: bool, is_async: bool
) -> None:
    names: list[str] = []

    async def order(ctx: Context) -> None:
        names.append(f"charge-{ctx.enqueued_at:%F}")
        await ctx.astep(names[0] if shop.is_fixed and is_stable else names[-1], shop.calls.append, "charge")
        quote = await ctx.astep("quote", lambda: shop.is_fixed or has_completed)
        await ctx.astep("book", lambda: quote or fail())
        await ctx.astep("mail", shop.calls.append, "mail")

    is_stable = False
    job_id = run(test, order if is_async else as_sync(order))
    shop.fix()
    test.clock.advance(DAY)
    copy_id = rerun(test, job_id, "quote").copies[job_id]
    assert (state(test, copy_id), shop.calls) == ("dead", [])
    assert all(name in error_of(test, copy_id) for name in names)

    test.app.bulk().retry([copy_id], force=True)  # A retry alone changes nothing.
    test.drain(raise_errors=False)
    assert (state(test, copy_id), shop.calls) == ("dead", [])

    is_stable = True
    test.app.bulk().retry([copy_id])
    test.drain()
    assert (state(test, copy_id), shop.calls) == ("completed", ["mail"])


@pytest.mark.parametrize("kind", KINDS)
def test_worker_stops_a_copy_and_the_error_has_the_command_to_continue(
    own_server: RealServer, kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ECHOMQ_ENCRYPTION_KEYS", KEYS)
    with EchoMQ(own_server.url) as app:
        app._registry.add(tasks.registry.get(kind))
        order = app.task_by_name(kind)
        with Worker(app):
            (tmp_path / "day").write_text("day 1")
            with pytest.raises(JobFailedError):
                (job := order.enqueue(str(tmp_path))).result(60)
            (tmp_path / "day").write_text("day 2")
            copy_id = app.bulk().rerun([job.job_id], from_step="book").copies[job.job_id]
            with pytest.raises(JobFailedError) as caught:
                order.handle(copy_id).result(60)
            assert [path.name for path in tmp_path.glob("charge*")] == ["charge day 1"]

            [command] = re.findall("`echomq (.*)`", str(caught.value))
            copies = json.loads(cli(f"{command} --yes --json").stdout)["copies"]
            order.handle(copies[str(copy_id)]).result(60)
            assert (tmp_path / "charge day 2").exists()


def test_copy_that_skips_a_kept_step_only_runs_the_steps_of_its_original(test: MemoryApp, shop: Shop) -> None:
    def order(ctx: Context) -> None:
        if not shop.is_fixed:
            shop.step(ctx, "charge")
        shop.quote_and_book(ctx)
        shop.step(ctx, "mail")

    job_id = run(test, order)
    shop.fix()
    copy_id = rerun(test, job_id, "quote").copies[job_id]
    assert (state(test, copy_id), shop.calls) == ("dead", ["quote", "book"])

    second_id = rerun(test, copy_id, "book").copies[copy_id]  # It has kept the charge too.
    assert (state(test, second_id), shop.calls) == ("dead", ["quote", "book", "book"])

    shop.calls.clear()
    assert rerun(test, second_id, "mail").skipped == {"step_not_found": 1}
    assert rerun(test, second_id, "other", allow_ambiguous=True).skipped == {"step_not_found": 1}
    third_id = rerun(test, second_id, "mail", allow_ambiguous=True).copies[second_id]
    assert (state(test, third_id), shop.calls) == ("completed", ["mail"])


@pytest.mark.parametrize("has_completed", [False, True])
def test_stopped_copy_undoes_its_own_steps(test: MemoryApp, shop: Shop, has_completed: bool) -> None:
    def order(ctx: Context) -> None:
        if shop.is_fixed:
            shop.quote_and_book(ctx, undo=shop.refund)
            shop.step(ctx, "mail")
        else:
            shop.step(ctx, "charge")
            shop.step(ctx, "quote")
            shop.step(ctx, "book", lambda: has_completed or fail())

    job_id = run(test, order)
    shop.fix()
    copy_id = rerun(test, job_id, "quote").copies[job_id]
    assert (state(test, copy_id), shop.calls) == ("dead", ["quote", "book", "refund"])

    shop.calls.clear()
    test.app.bulk().remove([copy_id])
    rerun(test, job_id, "quote", force=True, allow_ambiguous=True)
    assert shop.calls == ["quote", "book", "mail"]


@pytest.mark.parametrize("call", ["loop", "inner step", "sleep", "signal", "workflow"])
def test_copy_stops_before_every_kind_of_new_call(test: MemoryApp, shop: Shop, call: str) -> None:
    @test.app.task
    def child() -> None:
        shop.calls.append("child")

    def order(ctx: Context) -> None:
        calls: dict[str, Callable[[], object]] = {
            "loop": lambda: shop.calls.append(next(ctx.iterate("new", ["1"]))),
            "inner step": lambda: ctx.step("quote", lambda: shop.step(ctx, "new")),
            "sleep": lambda: ctx.sleep("new", 60),
            "signal": lambda: ctx.wait_for_signal("new", timeout=60),
            "workflow": lambda: ctx.wait_for("new", child.node()),
        }
        calls[call]() if shop.is_fixed else shop.order(ctx)

    job_id = run(test, order)
    shop.fix()
    copy_id = rerun(test, job_id, "quote").copies[job_id]
    assert (state(test, copy_id), shop.calls) == ("dead", [])


def test_copy_that_has_replayed_its_kept_steps_once_is_not_stopped_later(test: MemoryApp, shop: Shop) -> None:
    def order(ctx: Context) -> None:
        if "mail" not in shop.calls:
            shop.step(ctx, "charge")
        shop.quote_and_book(ctx)
        shop.step(ctx, "mail")
        ctx.sleep("nap", 60)
        shop.step(ctx, "survey")

    job_id = run(test, order)
    shop.fix()
    rerun(test, job_id, "quote")
    test.clock.advance(60)
    test.drain()
    assert shop.calls == ["quote", "book", "mail", "survey"]


@each_join
@pytest.mark.parametrize("is_renamed", [False, True])
def test_new_step_waits_for_another_branch_to_replay_a_kept_step(
    test: MemoryApp, shop: Shop, join: Any, is_renamed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def order(ctx: Context) -> None:
        has_gift_begun = asyncio.Event()

        async def gift() -> None:
            has_gift_begun.set()
            if shop.is_fixed:
                await ctx.astep("gift", shop.calls.append, "gift")

        async def charge() -> None:
            await has_gift_begun.wait()
            await ctx.astep(f"charge {is_renamed and shop.is_fixed}", shop.calls.append, "charge")

        await join(charge(), gift())
        await ctx.astep("book", lambda: shop.is_fixed or fail())

    job_id = run(test, order)
    shop.fix()
    monkeypatch.setattr("echomq.features.steps.replay.REACH_TIMEOUT_S", 0.05 if is_renamed else 600)
    copy_id = rerun(test, job_id, "book").copies[job_id]
    assert (state(test, copy_id), shop.calls) == (("dead", []) if is_renamed else ("completed", ["gift"]))


def test_copy_holds_the_unique_key_and_keeps_the_limit(test: MemoryApp, shop: Shop) -> None:
    @test.app.task(unique=True, limit=Limit(concurrency=1))
    def order(ctx: Context) -> str:
        return shop.order(ctx)

    job_id, bulk = order.enqueue().job_id, test.app.bulk()
    test.drain(raise_errors=False)
    shop.fix()

    successor = order.enqueue()
    assert bulk.rerun([job_id], from_step="quote").skipped == {"replaced": 1}
    successor.cancel()
    copy_id = bulk.rerun([job_id], from_step="quote").copies[job_id]
    assert order.enqueue().job_id == copy_id
    test.drain()
    assert shop.calls == ["quote", "book", "mail"]


@pytest.mark.parametrize("max_attempts", [1, 2])
def test_job_that_crashed_in_a_step_is_only_copied_if_allowed(test: MemoryApp, shop: Shop, max_attempts: int) -> None:
    job_id = run(test, lambda ctx: (shop.step(ctx, "quote"), ctx.sleep("wait", 60)), max_attempts=max_attempts)
    jobs = test.app.jobs("default")
    test.clock.advance(60)
    jobs.promote()
    for _ in range(max_attempts):
        jobs.consumer.claim(lease_ms=1)
        test.clock.advance(1)
        jobs.reap(max_crashes=5)

    assert test.app.bulk().rerun([job_id], from_step="quote").skipped == {"interrupted": 1}
    assert test.app.bulk().rerun([job_id], from_step="quote", allow_ambiguous=True).changed == 1


def test_ordered_job_is_refused(test: MemoryApp, shop: Shop) -> None:
    assert rerun(test, run(test, shop.order, limit=Limit(ordered=True)), "quote").skipped == {"needs_task": 1}
