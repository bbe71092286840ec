"""The transactional outbox, against real databases and a real server. Run with `manage.py shell`.

Under Django's test runner, jobs bypass the outbox.
"""

import asyncio
import contextlib
import io
import json
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor, wait
from unittest import mock

from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import DatabaseError, IntegrityError, connection, connections, transaction
from django.db.backends.signals import connection_created
from django.db.migrations.recorder import MigrationRecorder

from demo import standard, tasks
from demo.models import Note
from echomq import Limit, Middleware, Unique
from echomq.app import state_of
from echomq.contrib.django import app, sqlite
from echomq.contrib.django.models import OutboxRow
from echomq.errors import InvalidOptionError
from echomq.features.transactions import producer
from echomq.protocol import Absent, Cancelled
from echomq.workflows import chain


@app.task(queue="ordered", limit=Limit(ordered=True))
def ordered(number: int) -> None: ...


@app.task(unique=Unique())
def refresh() -> None: ...


@app.task(unique=Unique(debounce=3600))
def debounced(number: int) -> None: ...


class Hook(Middleware):
    def run(self, requests):
        return contextlib.nullcontext()

    def around_send(self, requests):
        return self.run(requests)


app.add_middleware(Hook())


def execute(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)


@contextlib.contextmanager
def read_only_transaction():
    if connection.vendor == "mysql":
        execute("SET TRANSACTION READ ONLY")
    try:
        with transaction.atomic():
            if connection.vendor != "mysql":
                execute("PRAGMA query_only = ON" if connection.vendor == "sqlite" else "SET TRANSACTION READ ONLY")
            Note.objects.count()
            yield
    finally:
        if connection.vendor == "sqlite":
            execute("PRAGMA query_only = OFF")


@contextlib.contextmanager
def counting_connections():
    """Yield the aliases of the connections that are opened in the block. It starts without any of the outbox's."""
    opened = []

    def record(connection, **_):
        opened.append(connection.alias)

    app.close()
    app.open()
    connection_created.connect(record)
    try:
        yield opened
    finally:
        connection_created.disconnect(record)


def is_on_server(job):
    return not isinstance(app.jobs(job.queue).get_job(job.job_id), Absent)


def stored():
    return {
        alias: [row.job_id for row in OutboxRow.objects.using(alias).order_by("id")] for alias in ("default", "other")
    }


def relay():
    for each in state_of(app).backend.create_relays():
        with contextlib.closing(each):
            each.step()


class CommitTest(unittest.TestCase):
    """What holds with the outbox, without its table, and with the outbox turned off."""

    def setUp(self):
        self.enterContext(mock.patch.object(producer, "MAX_WAIT_S", 60))

    def test_every_kind_of_call_is_sent_at_the_commit(self):
        later = []
        with transaction.atomic():
            note = Note.objects.create(text="order")
            jobs = [tasks.write.enqueue("a"), ordered.enqueue(1), refresh.enqueue(), refresh.enqueue()]
            workflow = chain(tasks.write.node("node")).enqueue()
            transaction.on_commit(lambda: later.append(ordered.enqueue(2)))
            assert not is_on_server(jobs[0])
        later.append(async_to_sync(ordered.aenqueue)(3))

        assert Note.objects.filter(pk=note.pk).exists()
        assert [is_on_server(job) for job in (*jobs, *later)] == [True] * 6
        assert jobs[2].job_id == jobs[3].job_id
        assert not workflow.status().awaits_commit
        assert jobs[0].cancel() == Cancelled(jobs[0].job_id)

    def test_read_only_transaction_sends_its_job(self):
        with read_only_transaction():
            job = tasks.write.enqueue("a")

        assert is_on_server(job)

    def test_second_database_sends_its_job(self):
        with transaction.atomic("legacy"):
            job = tasks.write.enqueue("a")
            assert not is_on_server(job)

        assert is_on_server(job)

    def test_job_is_sent_although_an_earlier_callback_raises(self):
        for alias in ("default", "other", "legacy"):
            with self.assertRaises(ZeroDivisionError), transaction.atomic(alias):
                transaction.on_commit(lambda: 1 / 0, alias)
                job = tasks.write.enqueue("a")

            assert is_on_server(job)

    def test_manual_savepoints_discard_their_jobs(self):
        with transaction.atomic():
            first = transaction.savepoint()
            jobs = [tasks.write.enqueue("dropped")]
            transaction.savepoint_rollback(first)
            jobs.append(tasks.write.enqueue("kept"))
            outer = transaction.savepoint()
            jobs.append(tasks.write.enqueue("dropped"))
            transaction.savepoint_commit(transaction.savepoint())
            with transaction.atomic():
                jobs.append(tasks.write.enqueue("dropped"))
            transaction.savepoint_rollback(outer)
            for ending in ("RELEASE SAVEPOINT mine", "rollback to mine"):
                execute("SAVEPOINT Mine")
                jobs.append(tasks.write.enqueue(ending))
                execute(ending)

        assert [job.status().state != "absent" for job in jobs] == [False, True, False, False, True, False]

    def test_job_shares_the_fate_of_its_order_after_a_caught_error(self):
        """Without a savepoint, PostgreSQL turns the commit into a rollback. The others only undo the statement."""
        for savepoint in (contextlib.nullcontext(), transaction.atomic()):
            with transaction.atomic():
                note = Note.objects.create(text="order")
                job = tasks.write.enqueue("a")
                with self.assertRaises(IntegrityError), savepoint:
                    execute(f"INSERT INTO demo_note (id, text) VALUES ({note.pk}, 'again')")

            is_saved = connection.vendor != "postgresql" or isinstance(savepoint, transaction.Atomic)
            assert Note.objects.filter(pk=note.pk).exists() is is_saved
            assert job.status().state == ("pending" if is_saved else "absent")

    @unittest.skipUnless(connection.vendor == "sqlite", "needs SQLite")
    def test_error_that_ends_the_transaction_discards_its_job(self):
        with transaction.atomic():
            note = Note.objects.create(text="order")
            job = tasks.write.enqueue("a")
            with self.assertRaises(IntegrityError):
                execute(f"INSERT OR ROLLBACK INTO demo_note (id, text) VALUES ({note.pk}, 'again')")

        assert (Note.objects.filter(pk=note.pk).exists(), job.status().state) == (False, "absent")

    @unittest.skipUnless(connection.vendor == "mysql", "needs MySQL")
    def test_victim_of_a_deadlock_sends_no_job(self):
        barrier, notes = threading.Barrier(2), [Note.objects.create(text="new").pk for _ in range(2)]

        def place_order(own, other):
            with contextlib.closing(connection), transaction.atomic():
                Note.objects.filter(pk=own).update(text="paid")
                job = tasks.write.enqueue("a")
                barrier.wait(60)
                with contextlib.suppress(DatabaseError):
                    Note.objects.select_for_update().get(pk=other)
            return is_on_server(job)

        with ThreadPoolExecutor(2) as pool:
            sent = list(pool.map(place_order, notes, reversed(notes)))

        assert sent == [Note.objects.get(pk=pk).text == "paid" for pk in notes]
        assert sorted(sent) == [False, True]

    def test_receiver_of_task_enqueued_runs_once_and_after_the_commit(self):
        seen = []

        def receive(task_result, **_):
            task_result.refresh()
            seen.append((task_result.status, connection.in_atomic_block))

        standard.signals.task_enqueued.connect(receive)
        self.addCleanup(standard.signals.task_enqueued.disconnect, receive)
        with transaction.atomic():
            standard.add.enqueue(1, 2)

        assert seen == [("READY", False)]

    def test_hook_can_write_and_enqueue(self):
        jobs = []

        @contextlib.contextmanager
        def around_send(_, requests):
            if requests[0].task == tasks.write.name:
                with transaction.atomic():
                    Note.objects.create(text="hook")
                jobs.append(tasks.write_async.enqueue("from a hook"))
            yield

        with mock.patch.object(Hook, "run", around_send), transaction.atomic():
            jobs.append(tasks.write.enqueue("a"))

        assert [is_on_server(job) for job in jobs] == [True, True]
        assert Note.objects.filter(text="hook").delete()[0] == 1


class OutboxTest(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.object(producer, "MAX_WAIT_S", 60))
        relay()
        self.addCleanup(relay)

    def test_row_is_part_of_the_transaction(self):
        with transaction.atomic():
            kept = tasks.write.enqueue("kept")
            cancelled = tasks.write.enqueue("cancelled")
            cancelled.cancel()
            with contextlib.suppress(KeyError), transaction.atomic():
                discarded = tasks.write.enqueue("savepoint")
                raise KeyError
            from_async = async_to_sync(tasks.write.aenqueue)("async")
            workflow = chain(tasks.write.node("node")).enqueue()
        with contextlib.suppress(KeyError), transaction.atomic():
            rolled_back = tasks.write.enqueue("rolled back")
            raise KeyError

        assert stored() == {"default": [kept.job_id, from_async.job_id, workflow.workflow_id], "other": []}
        states = [job.status().state for job in (kept, from_async, cancelled, discarded, rolled_back)]
        assert states == ["pending", "pending", "absent", "absent", "absent"]
        assert not kept.status().awaits_commit
        relay()
        assert stored() == {"default": [], "other": []}

    def test_row_that_was_not_sent_can_be_read_and_cancelled(self):
        with mock.patch.object(producer.OutboxProducer, "_send"), transaction.atomic():
            result, job = standard.add.enqueue(1, 2), tasks.write.enqueue("a")

        result.refresh()
        assert (result.status, job.cancel()) == ("READY", Cancelled(job.job_id))

    def test_row_goes_into_the_named_database(self):
        with contextlib.suppress(KeyError), transaction.atomic():
            with transaction.atomic("other"):
                job = tasks.write.options(on_commit="other").enqueue("a")
                tasks.write.options(on_commit="default").enqueue("b")
            raise KeyError

        assert stored() == {"default": [], "other": [job.job_id]}

    def test_job_that_bypasses_the_table_neither_overtakes_its_rows_nor_needs_the_server(self):
        for bypassing in (read_only_transaction, lambda: transaction.atomic("legacy")):
            with mock.patch.object(producer.OutboxProducer, "_send"), transaction.atomic():
                first = ordered.enqueue(1)
            with bypassing():
                second = ordered.enqueue(2)
            with mock.patch.object(producer.OutboxProducer, "_try", return_value=None), bypassing():
                third = tasks.write.enqueue("a")

            jobs = [first, second, third]
            assert stored() == {"default": [job.job_id for job in jobs], "other": []}
            assert not any(map(is_on_server, jobs))
            relay()
            assert all(map(is_on_server, jobs))

    def test_ordered_jobs_open_no_connection(self):
        connections["other"].ensure_connection()
        with counting_connections() as opened:
            with transaction.atomic():
                Note.objects.create(text="order")
                first = ordered.enqueue(1)
            second = debounced.enqueue(-1)

        assert (is_on_server(first), is_on_server(second), opened) == (True, True, [])

    def test_async_debounced_jobs_share_one_connection_for_each_database(self):
        async def enqueue():
            for number in range(50):
                await debounced.aenqueue(number)

        with counting_connections() as opened:
            asyncio.run(enqueue())

        assert sorted(opened) == ["default", "other"]

    @unittest.skipUnless(connection.vendor == "sqlite", "needs SQLite")
    def test_transaction_that_has_only_read_commits_while_another_writes(self):
        with contextlib.closing(connections.create_connection("default")) as other:
            other.cursor().execute("BEGIN IMMEDIATE")
            with transaction.atomic():
                Note.objects.count()
                job = tasks.write.enqueue("a")

        assert is_on_server(job)

    @unittest.skipUnless(connection.vendor == "sqlite", "needs SQLite")
    def test_transaction_can_read_and_then_write_while_a_relay_waits(self):
        with transaction.atomic():
            tasks.write.enqueue("a")
        with ThreadPoolExecutor(1) as pool, transaction.atomic():
            Note.objects.count()
            relaying = pool.submit(relay)
            assert not wait([relaying], 0.5).done
            note = Note.objects.create(text="order")

        relaying.result()
        assert (Note.objects.filter(pk=note.pk).exists(), stored()["default"]) == (True, [])

    @unittest.skipUnless(connection.vendor == "sqlite", "needs SQLite")
    def test_write_is_repeated_if_the_lock_is_held_for_an_instant(self):
        with contextlib.closing(connections.create_connection("default")) as other, transaction.atomic():
            Note.objects.count()
            other.cursor().execute("BEGIN IMMEDIATE")
            clock = mock.Mock(monotonic=lambda: 0, sleep=lambda _: other.cursor().execute("ROLLBACK"))
            with mock.patch.object(sqlite, "SYSTEM_CLOCK", clock):
                note = Note.objects.create(text="order")

        assert Note.objects.filter(pk=note.pk).exists()

    @unittest.skipUnless(connection.vendor == "sqlite", "needs SQLite")
    def test_transaction_that_has_not_written_commits_while_another_reads(self):
        with contextlib.closing(connections.create_connection("default")) as other:
            other.cursor().execute("BEGIN").execute("SELECT COUNT(*) FROM demo_note")
            for query in (Note.objects.count, Note.objects.none):
                with transaction.atomic():
                    query()
                    job = tasks.write.enqueue("a")

                assert is_on_server(job)

    @unittest.skipUnless(connection.vendor == "sqlite", "needs SQLite")
    def test_explicit_deferred_mode_forgets_the_writes_of_earlier_transactions(self):
        Note.objects.create(text="order")
        with contextlib.closing(connections.create_connection("default")) as other:
            other.cursor().execute("BEGIN").execute("SELECT COUNT(*) FROM demo_note")
            with mock.patch.object(connections["default"], "transaction_mode", "DEFERRED"), transaction.atomic():
                job = tasks.write.enqueue("a")

        assert is_on_server(job)

    @unittest.skipUnless(connection.vendor == "sqlite", "needs SQLite")
    def test_wal_mode_only_stores_rows_with_immediate_transactions(self):
        execute("PRAGMA journal_mode = WAL")
        self.addCleanup(execute, "PRAGMA journal_mode = DELETE")
        with self.assertLogs("echomq.outbox") as logs, self.assertRaises(ZeroDivisionError), transaction.atomic():
            transaction.on_commit(lambda: 1 / 0)
            direct = tasks.write.enqueue("a")
        with mock.patch.dict(connection.settings_dict["OPTIONS"], transaction_mode="IMMEDIATE"), transaction.atomic():
            job = tasks.write.enqueue("a")

        assert (is_on_server(direct), stored()["default"]) == (True, [job.job_id])
        assert "IMMEDIATE" in logs.output[0]

    def test_fixture_has_no_rows_unless_it_asks_for_all(self):
        with transaction.atomic():
            tasks.write.enqueue("a")

        for flags, count in (([], 0), (["--all"], 1)):
            call_command("dumpdata", "echomq", *flags, stdout=(output := io.StringIO()))
            assert len(json.loads(output.getvalue())) == count

    def test_manual_transaction_is_refused(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        with self.assertRaises(InvalidOptionError):
            tasks.write.enqueue("a")

    def test_signal_is_part_of_the_transaction(self):
        job = tasks.write.enqueue("a")
        with transaction.atomic():
            job.signal("rejected")
            transaction.set_rollback(True)
        with mock.patch.object(producer.OutboxProducer, "_send"), transaction.atomic():
            async_to_sync(job.asignal)("approved")

        relay()
        assert [signal.subject for signal in job.status().journal.signals] == ["approved"]

    def test_job_outside_a_transaction_is_stored_during_an_outage(self):
        tasks.write.enqueue("direct")
        with mock.patch.object(producer.OutboxProducer, "_try", return_value=None):
            jobs = [tasks.write.enqueue("a"), async_to_sync(tasks.write.aenqueue)("b")]

        assert stored() == {"default": [job.job_id for job in jobs], "other": []}

    def test_job_is_sent_if_the_table_rejects_its_row(self):
        def insert_twice(table, rows):
            insert(table, rows)
            execute("INSERT INTO echomq_outbox SELECT * FROM echomq_outbox")

        insert = producer.OutboxTable.insert
        with (
            mock.patch.object(producer.OutboxTable, "insert", insert_twice),
            self.assertLogs("echomq.outbox") as logs,
            transaction.atomic(),
        ):
            note = Note.objects.create(text="order")
            job = tasks.write.enqueue("a")

        assert (Note.objects.filter(pk=note.pk).exists(), is_on_server(job), stored()["default"]) == (True, True, [])
        assert "IntegrityError" in logs.output[0]

    def test_failure_that_ends_the_transaction_or_comes_from_a_hook_is_raised(self):
        def end_transaction(*_):
            execute("ROLLBACK")
            raise DatabaseError

        for owner, name, effect, error in (
            (producer.OutboxTable, "insert", end_transaction, DatabaseError),
            (Hook, "run", ValueError, ValueError),
        ):
            with mock.patch.object(owner, name, side_effect=effect), self.assertRaises(error), transaction.atomic():
                Note.objects.create(text="lost")
                job = tasks.write.enqueue("a")

            assert (Note.objects.filter(text="lost").exists(), is_on_server(job)) == (False, False)
            assert connections["default"].get_autocommit()


def run(case):
    assert unittest.TextTestRunner().run(unittest.defaultTestLoader.loadTestsFromTestCase(case)).wasSuccessful()


def main():
    """Run the cases before and after the migration of the table."""
    for alias in ("default", "other"):
        with connections[alias].schema_editor() as editor:
            editor.create_model(Note)
    run(CommitTest)
    if state_of(app).backend.get_outbox() is not None:
        call_command("makemigrations", "echomq", check=True, dry_run=True, verbosity=0)
        for alias in ("default", "other"):
            call_command("migrate", database=alias, verbosity=0)
        run(CommitTest)
        run(OutboxTest)
        check_adoption()


def check_adoption():
    """A table that exists before the migration keeps its rows."""
    with mock.patch.object(producer.OutboxProducer, "_send"), transaction.atomic():
        job = tasks.write.enqueue("a")
    call_command("migrate", "echomq", "zero", verbosity=0)
    MigrationRecorder(connection).record_applied("echomq_outbox", "0001_initial")
    call_command("migrate", verbosity=0)
    relay()
    assert is_on_server(job)
