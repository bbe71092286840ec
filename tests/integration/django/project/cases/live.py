"""Run by `python -m unittest`, against a real server and a worker."""

import time
import unittest

import django
from django.db import transaction

django.setup()

from demo import standard, tasks  # noqa: E402
from demo.models import Note  # noqa: E402


def finished(result):
    deadline = time.monotonic() + 100
    while not result.is_finished:
        assert time.monotonic() < deadline
        time.sleep(0.02)
        result.refresh()
    return result


class WorkerTests(unittest.TestCase):
    def test_every_executor_can_use_models(self):
        pids = []
        for task in (tasks.write, tasks.write_async, tasks.write_in_process):
            attempt, pid = task.enqueue(task.name).result(100)
            assert (attempt, Note.objects.filter(text=task.name).count()) == (1, 1)
            pids.append(pid)
        assert pids[1] not in (pids[0], pids[2])

    def test_decode_function_can_use_models(self):
        note = Note.objects.create(text="decoded")
        assert tasks.read.enqueue(tasks.Loaded(note)).result(100) == "decoded"

    def test_every_job_starts_with_a_fresh_context(self):
        assert [handle.result(100) for handle in tasks.enqueue_swaps()] == [tasks.FRESH_CONTEXT] * 12

    def test_batch_task_can_use_models(self):
        with transaction.atomic():
            handles = [tasks.write_many.enqueue("batch") for _ in range(3)]
        for handle in handles:
            handle.result(100)
        assert Note.objects.filter(text="batch").count() == 3

    def test_only_committed_jobs_run(self):
        for text in ("rolled back", "committed"):
            with transaction.atomic():
                handle = tasks.write.enqueue(text)
                transaction.set_rollback(text == "rolled back")
        handle.result(100)
        assert not Note.objects.filter(text="rolled back").exists()

    def test_query_log_does_not_grow(self):
        assert {tasks.count_logged_queries.enqueue().result(100) for _ in range(6)} == {1}

    def test_abandoned_transaction_does_not_affect_later_jobs(self):
        for _ in range(3):
            tasks.leave_transaction_open.enqueue().result(100)
            assert tasks.write.enqueue("after").result(100)[0] == 1
        assert Note.objects.filter(text="after").count() == 3
        assert not Note.objects.filter(text="uncommitted").exists()

    def test_async_jobs_do_not_share_one_orm_thread(self):
        for handle in tasks.meet.enqueue_many([(), ()]):
            handle.result(100)

    @unittest.skipUnless(standard.ACCEPTS_OPTIONS, "Django 6.0 has no options per task")
    def test_options_of_a_standard_task_override_those_of_any_backend(self):
        results = [standard.fail_three_times.using(backend=alias).enqueue() for alias in ("default", "once")]
        assert [finished(result).attempts for result in results] == [3, 3]

    def test_using_applies_the_options_of_the_backend(self):
        failed = finished(standard.divide.using(backend="once").enqueue(1, 0))
        assert (failed.attempts, failed.backend) == (1, "once")
        in_thread = finished(standard.process_id.using(backend="once").enqueue())
        assert str(in_thread.return_value) == in_thread.worker_ids[0].rpartition(":")[2]
        assert finished(standard.elsewhere.using(backend="heavy").enqueue()).return_value == "ran"

    def test_standard_tasks(self):
        assert finished(standard.add.using(queue_name="mail").enqueue(1, 2)).return_value == {"sum": [3]}
        assert finished(standard.count_notes.enqueue()).return_value >= 0
        assert finished(standard.flaky.enqueue()).return_value[0] == 2
        assert finished(standard.elsewhere.using(backend="default").enqueue()).return_value == "ran"
        in_process = finished(standard.process_id.enqueue())
        assert str(in_process.return_value) != in_process.worker_ids[0].rpartition(":")[2]
        failed = finished(standard.divide.enqueue(1, 0))
        assert failed.errors[-1].exception_class is ZeroDivisionError
        assert all(failed.worker_ids)
