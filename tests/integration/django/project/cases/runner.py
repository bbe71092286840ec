"""Run by `manage.py test`."""

import asyncio
import gc
import threading
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import date, timedelta
from unittest import mock

from asgiref.sync import async_to_sync, sync_to_async
from django.db import IntegrityError, connection, transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase
from django.utils import timezone, translation
from freezegun import freeze_time

from demo.models import Note
from demo.tasks import FRESH_CONTEXT, audit, chain, enqueue_swaps, write, write_async, write_in_process
from echomq import Context, EchoMQ
from echomq.app import state_of
from echomq.contrib.django import app
from echomq.errors import (
    InvalidArgumentsError,
    InvalidOptionError,
    PartialEnqueueError,
    QueueFullError,
    UsageError,
    ValidationError,
)
from echomq.protocol import Cancelled, Gone
from echomq.testing import memory_app


@app.task
def in_one_transaction(ctx: Context):
    def create(text):
        Note.objects.create(text=text)

    ctx.step("committed", transaction.atomic(create), "committed")
    with transaction.atomic():
        Note.objects.count()
        ctx.step("job", write.enqueue, "job")
        ctx.sleep("nap", 60)
        ctx.step("uncommitted", create, "uncommitted")


@app.task(unique=True)
def refund(ctx: Context):
    return ctx.wait_for_signal("approved", timeout=60).value


@app.task
def insert_twice(how):
    note = Note.objects.create(text="earlier")
    with transaction.atomic(savepoint=how == "atomic"):
        if how == "bulk":
            Note.objects.bulk_create([note])
        else:
            note.save(force_insert=True)


class OnCommitCases:
    databases = frozenset({"default", "other"})

    def setUp(self):
        self.jobs = self.enterContext(memory_app(app))

    def test_job_is_sent_on_commit_with_the_id_of_its_handle(self):
        with transaction.atomic():
            handle = write.enqueue("a")
            self.jobs.assert_not_enqueued(write)
        assert self.jobs.assert_enqueued_once(write, "a").job_id == handle.job_id

    def test_id_of_a_unique_job_is_stored_after_the_commit(self):
        @transaction.atomic
        def click():
            job = refund.enqueue()
            self.assertRaises(UsageError, lambda: job.job_id)
            transaction.on_commit(lambda: Note.objects.create(text=job.job_id))

        with TestCase.captureOnCommitCallbacks(execute=True):
            click()
            click()
        assert [note.text for note in Note.objects.all()] == [self.jobs.assert_enqueued_once(refund).job_id] * 2

    def test_signal_follows_a_duplicate_of_the_same_transaction(self):
        existing = refund.enqueue()
        with transaction.atomic():
            refund.enqueue().signal("approved", "yes")
        self.jobs.drain()
        assert existing.result(0) == "yes"

    def test_job_that_is_cancelled_before_the_commit_is_never_sent(self):
        with transaction.atomic():
            handle = write.enqueue("a")
            assert handle.cancel() == Cancelled(handle.job_id)
        self.jobs.assert_not_enqueued(write)

    def test_handles_notice_a_rollback_without_the_garbage_collector(self):
        gc.disable()
        self.addCleanup(gc.enable)
        with transaction.atomic():
            kept = write.enqueue("kept")
            with suppress(UsageError), transaction.atomic():
                dropped, workflow = write.enqueue("dropped"), write.node("dropped").enqueue()
                from_async = async_to_sync(write.aenqueue)("dropped")
                assert dropped.status().awaits_commit
                assert workflow.status().awaits_commit
                dropped.result()
            assert kept.status().awaits_commit
            assert (dropped.status().state, from_async.status().state) == ("absent", "absent")
            assert not workflow.cancel(on_commit=False)
            transaction.set_rollback(True)
        assert kept.cancel() == Gone(kept.job_id)

    def test_jobs_and_the_test_keep_their_own_language_and_time_zone(self):
        handles = enqueue_swaps()
        with translation.override("fr"), timezone.override("Asia/Tokyo"):
            self.jobs.drain()
            assert (translation.get_language(), timezone.get_current_timezone_name()) == ("fr", "Asia/Tokyo")
        assert [handle.result(0) for handle in handles] == [FRESH_CONTEXT] * 12

    def test_send_hooks_run_on_commit_in_the_context_of_the_call(self):
        span, seen = ContextVar("span"), []

        @contextmanager
        def around_send(requests):
            yield
            seen.append((span.get(), requests[0].job_id))

        with mock.patch.object(state_of(app).middleware, "_send_hooks", [around_send]), transaction.atomic():
            span.set("inner")
            handle = write.enqueue("a")
            span.set("outer")
            assert seen == []
        assert seen == [("inner", handle.job_id)]

    def test_job_is_sent_immediately_outside_a_transaction(self):
        write.enqueue("a")
        self.jobs.assert_enqueued_once(write)

    def test_rollback_discards_jobs(self):
        with suppress(KeyError), transaction.atomic():
            write.enqueue("a")
            write.enqueue_many([("b",), ("c",)])
            write.options(delay=5).enqueue("d")
            raise KeyError
        with transaction.atomic():
            pass
        self.jobs.assert_not_enqueued(write)

    def test_savepoint_rollback_discards_only_its_own_jobs(self):
        with transaction.atomic():
            with transaction.atomic():
                write.enqueue("kept")
            with suppress(KeyError), transaction.atomic():
                write.enqueue("dropped")
                raise KeyError
            self.jobs.assert_not_enqueued(write)
        self.jobs.assert_enqueued_once(write)
        self.jobs.assert_enqueued(write, "kept")

    def test_one_of_several_open_databases_has_to_be_named(self):
        with transaction.atomic("default"), transaction.atomic("other"):
            for name in (None, True, "unknown"):
                with self.assertRaises(InvalidOptionError):
                    write.options(on_commit=name).enqueue("a")
            for alias in self.databases:
                write.options(on_commit=alias).enqueue(alias)
            transaction.set_rollback(True, "default")
        self.jobs.assert_enqueued_once(write)
        self.jobs.assert_enqueued(write, "other")

    def test_step_is_only_recorded_with_its_effects(self):
        job = in_one_transaction.enqueue()
        self.jobs.run_for(60)
        assert [step.name for step in job.status().journal.steps] == ["committed", "job", "nap"]
        assert (job.status().state, sorted(note.text for note in Note.objects.all())) == ("dead", ["committed", "job"])

    def test_task_or_call_can_opt_out(self):
        with transaction.atomic():
            audit.enqueue()
            audit.options(on_commit=True).enqueue()
            write.options(on_commit=False).enqueue("a")
            transaction.set_rollback(True)
        self.jobs.assert_enqueued_once(audit)
        self.jobs.assert_enqueued_once(write)

    def test_invalid_arguments_fail_before_the_commit(self):
        with transaction.atomic(), self.assertRaises(InvalidArgumentsError):
            write.enqueue(Note(text="a"))

    def test_rollback_in_a_concurrent_coroutine_keeps_the_job(self):
        opened, enqueueing = threading.Event(), threading.Event()

        @sync_to_async
        def roll_back():
            with transaction.atomic():
                opened.set()
                assert enqueueing.wait(100)
                transaction.set_rollback(True)

        async def enqueue():
            await asyncio.to_thread(opened.wait, 100)
            job = asyncio.ensure_future(write.aenqueue("a"))
            await asyncio.wait([job], timeout=0.1)  # It may wait for the other transaction to end.
            enqueueing.set()
            await job

        async def view():
            await asyncio.gather(roll_back(), enqueue())

        async_to_sync(view)()
        self.jobs.assert_enqueued_once(write)

    def test_async_code_inside_a_transaction_waits_for_it(self):
        for text in ("kept", "dropped"):
            with transaction.atomic():
                async_to_sync(write.aenqueue)(text)
                self.jobs.assert_not_enqueued(write, text)
                transaction.set_rollback(text == "dropped")
        self.jobs.assert_enqueued_once(write)
        self.jobs.assert_enqueued(write, "kept")

    def test_sync_call_in_async_code_waits_for_the_transaction(self):
        async def enqueue():
            return write.enqueue("a")

        with transaction.atomic():
            handle = async_to_sync(enqueue)()
            self.jobs.assert_not_enqueued(write)
        Note.objects.create(text=self.jobs.assert_enqueued_once(write).job_id)
        assert Note.objects.get(text=handle.job_id).text == handle.job_id

    def test_views(self):
        for path, total in (("/sync/?rollback", 0), ("/sync/", 1), ("/async/", 2), ("/blocking/", 3)):
            self.client.get(path)
            assert len(self.jobs.enqueued(write)) == total

    async def test_views_under_asgi(self):
        for path, total in (("/sync/?rollback", 0), ("/sync/", 1), ("/async/", 2), ("/blocking/", 3)):
            await self.async_client.get(path)
            assert len(self.jobs.enqueued(write)) == total

    def test_eager_jobs_run_at_the_commit(self):
        self.jobs.eager = True
        for text in ("kept", "dropped"):
            with transaction.atomic():
                for task in (chain, write, write_async):
                    task.enqueue(text)
                write.node(text).enqueue()
                async_to_sync(write.aenqueue)(text)
                assert not Note.objects.filter(text=text).exists()
                transaction.set_rollback(text == "dropped")
        assert [note.text for note in Note.objects.all()] == ["kept"] * 5

    def test_eager_job_can_raise_at_the_commit(self):
        self.jobs.eager = self.jobs.raise_errors = True
        with self.assertRaises(IntegrityError), transaction.atomic():
            Note.objects.create(text="view")
            insert_twice.enqueue("atomic")
        assert Note.objects.count() == 2

    async def test_eager_jobs_run_under_asgi(self):
        self.jobs.eager = True
        for path, total in (("/sync/?rollback", 0), ("/sync/", 1), ("/async/", 2), ("/blocking/", 3)):
            await self.async_client.get(path)
            assert self.jobs.eager_report.outcomes.get("completed", 0) == total
        await write_async.aenqueue("job")
        await sync_to_async(write_async.enqueue)("job")
        assert await Note.objects.filter(text="job").acount() == 2

    def test_drained_jobs_share_the_database_with_the_test(self):
        Note.objects.create(text="test")
        for task in (write, write_async, write_in_process, chain):
            task.enqueue("job")
        self.jobs.drain()
        assert Note.objects.count() == 5

    async def test_drain_in_an_async_test(self):
        await Note.objects.acreate(text="test")
        await asyncio.gather(*(task.aenqueue("job") for task in (write, write_async, chain)))
        await self.jobs.adrain()
        assert await Note.objects.acount() == 4


class ClassDataTests(TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.jobs = cls.enterClassContext(memory_app(app, eager=True))
        cls.handles = [write.enqueue("job"), write.node("node").enqueue()]

    def test_handles_survive_the_copy_for_each_test(self):
        assert [handle.status().state for handle in self.handles] == ["completed", "completed"]
        self.jobs.assert_enqueued_once(write, "job")


class RealCommitTests(OnCommitCases, TransactionTestCase):
    def test_full_lane_does_not_discard_the_other_jobs_of_the_transaction(self):
        app.lanes(write.definition.queue).set_limits("full", max_backlog=1)
        full, called = write.options(lane="full"), []
        full.enqueue("first")
        with self.assertLogs("echomq.outbox") as logs, self.assertRaises(QueueFullError), transaction.atomic():
            full.enqueue("rejected")
            with suppress(KeyError), transaction.atomic():
                write.enqueue("rolled back")
                raise KeyError
            full.enqueue_many([("rejected",)])
            write.options(lane="other").enqueue("kept")
            transaction.on_commit(lambda: called.append(True))
        self.jobs.assert_enqueued_once(write, "kept")
        assert (len(self.jobs.enqueued(write)), len(logs.records), called) == (2, 2, [True])

    def test_full_lane_is_reported_after_a_final_savepoint_rollback(self):
        app.lanes(write.definition.queue).set_limits("full", max_backlog=1)
        with self.assertRaises(PartialEnqueueError), transaction.atomic():
            write.options(lane="full").enqueue_many([("a",), ("b",)])
            with transaction.atomic():
                transaction.set_rollback(True)

    def test_full_lane_keeps_later_jobs_after_a_final_savepoint_rollback(self):
        app.lanes(write.definition.queue).set_limits("full", max_backlog=1)
        write.options(lane="full").enqueue("first")
        with self.assertRaises(QueueFullError), transaction.atomic():
            write.options(lane="full").enqueue("rejected")
            write.options(lane="other").enqueue("kept")
            with transaction.atomic():
                transaction.set_rollback(True)
        self.jobs.assert_enqueued_once(write, "kept")

    def test_manual_transaction_management_has_to_opt_out(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        self.addCleanup(transaction.rollback)
        with transaction.atomic():
            self.assertRaises(InvalidOptionError, write.enqueue, "a")
            write.options(on_commit=False).enqueue("a")
        self.jobs.assert_enqueued_once(write)


class TestCaseTests(OnCommitCases, TestCase):
    @classmethod
    def setUpTestData(cls):
        with transaction.atomic():
            write.enqueue("fixture")

    def test_capturing_callbacks_does_not_send_twice(self):
        with self.captureOnCommitCallbacks(execute=True):
            transaction.on_commit(lambda: write.enqueue("manual"))
            with transaction.atomic():
                write.enqueue("automatic")
            self.jobs.drain()
        self.jobs.assert_enqueued_once(write)
        self.jobs.assert_enqueued(write, "manual")

    def test_failed_query_in_an_atomic_block_keeps_earlier_writes(self):
        insert_twice.enqueue("atomic")
        self.assertRaises(IntegrityError, self.jobs.drain)
        assert Note.objects.get().text == "earlier"

    def test_job_that_breaks_the_transaction_is_named_as_the_cause(self):
        self.jobs.eager = True
        for how in ("bulk", "save"):
            with transaction.atomic():
                insert_twice.options(on_commit=False).enqueue(how)
                with self.assertRaises(transaction.TransactionManagementError) as caught:
                    Note.objects.count()
            assert "TransactionTestCase" in caught.exception.__cause__.__notes__[0]

    def test_drain_keeps_the_connection_open(self):
        raw = connection.connection
        write.enqueue("a")
        self.jobs.drain()
        assert connection.connection is raw
        assert not connection.closed_in_transaction

    async def test_async_job_uses_the_test_transaction(self):
        await write_async.aenqueue("a")
        await self.jobs.adrain()
        assert await sync_to_async(lambda: connection.in_atomic_block and Note.objects.exists())()


@app.task
def next_day(day: date) -> date:
    return day + timedelta(days=1)


class FrozenTimeTests(TestCase):
    def setUp(self):
        self.jobs = self.enterContext(memory_app(app))

    def test_job_for_tomorrow_waits_for_a_day(self):
        with freeze_time("2020-03-01 12:00") as frozen:
            with self.captureOnCommitCallbacks(execute=True):
                handle = next_day.options(at=timezone.now() + timedelta(days=1)).enqueue(timezone.now().date())
            assert not self.jobs.drain().for_task(next_day)
            frozen.tick(timedelta(days=1))
            self.jobs.drain()
            assert handle.result(0) == date(2020, 3, 2)


class IsolationTests(SimpleTestCase):
    def test_jobs_of_an_unaware_test_are_accepted(self):
        assert write.enqueue("a").status().state == "pending"

    def test_other_applications_cannot_connect(self):
        with self.assertRaisesRegex(ValidationError, "the application under test"):
            EchoMQ().open()
