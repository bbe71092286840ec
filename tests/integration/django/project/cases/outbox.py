"""The transactional outbox, against real databases and a real server. Run with `manage.py shell`.

Under Django's test runner, jobs bypass the outbox.
"""

import contextlib
import unittest
from unittest import mock

from asgiref.sync import async_to_sync
from django.db import DatabaseError, connections, transaction

from demo import standard, tasks
from demo.models import Note
from echomq.app import state_of
from echomq.contrib.django import app
from echomq.contrib.django.models import OutboxRow
from echomq.errors import InvalidOptionError
from echomq.features.transactions import producer
from echomq.protocol import Cancelled
from echomq.workflows import chain


def stored():
    return {
        alias: [row.job_id for row in OutboxRow.objects.using(alias).order_by("id")] for alias in ("default", "other")
    }


def relay():
    for each in state_of(app).backend.create_relays():
        with contextlib.closing(each):
            each.step()


class OutboxTest(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.object(producer, "MAX_WAIT_S", 60))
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

    def test_job_survives_a_callback_that_raises(self):
        with self.assertRaises(ZeroDivisionError), transaction.atomic():
            transaction.on_commit(lambda: 1 / 0)
            job = tasks.write.enqueue("a")

        relay()
        assert app.jobs("default").get_job(job.job_id).state == "pending"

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

    def test_database_without_a_table_is_refused(self):
        with transaction.atomic("legacy"), self.assertRaises(InvalidOptionError):
            tasks.write.enqueue("a")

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

    def test_failure_to_store_rolls_back(self):
        for error in (DatabaseError, ValueError):
            with (
                mock.patch.object(producer.OutboxTable, "insert", side_effect=error),
                self.assertRaises(error),
                transaction.atomic(),
            ):
                Note.objects.create(text="lost")
                tasks.write.enqueue("a")

            assert not Note.objects.filter(text="lost").exists()
            assert connections["default"].get_autocommit()


def main():
    result = unittest.TextTestRunner().run(unittest.defaultTestLoader.loadTestsFromTestCase(OutboxTest))
    assert result.wasSuccessful()
