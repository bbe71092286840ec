"""The `django.tasks` backend. Run by `manage.py test`."""

from datetime import timedelta
from unittest import mock

from django.db import transaction
from django.test import TestCase
from django.utils import timezone

from demo import standard
from demo.models import Note
from demo.standard import TaskResultStatus, add, count_notes, default_task_backend, exceptions
from demo.tasks import write
from echomq.app import state_of
from echomq.contrib.django import app
from echomq.testing import AttemptOutcome, memory_app


class BackendTests(TestCase):
    databases = frozenset({"default", "other"})

    def setUp(self):
        self.jobs = self.enterContext(memory_app(app))

    def signals(self, result):
        notes = Note.objects.using("other").filter(text__startswith=result.id).order_by("pk")
        return [note.text.split()[1] for note in notes]

    def test_result_follows_the_job(self):
        result = add.enqueue(1, b=2)
        waiting = add.get_result(result.id)
        assert (waiting.status, waiting.args, waiting.kwargs) == (TaskResultStatus.READY, [1], {"b": 2})
        assert (waiting.attempts, waiting.started_at, waiting.enqueued_at) == (0, None, result.enqueued_at)
        self.jobs.clock.advance(5)
        self.jobs.drain()
        result.refresh()
        assert (result.status, result.return_value) == (TaskResultStatus.SUCCESSFUL, {"sum": [3]})
        assert (result.attempts, result.errors) == (1, [])
        assert result.enqueued_at < result.started_at == result.last_attempted_at <= result.finished_at
        assert self.signals(result) == ["READY", "RUNNING", "SUCCESSFUL"]

    def test_id_alone_opens_either_kind_of_task(self):
        with transaction.atomic():
            standard_job, own_job = app.handle(add.enqueue(1, b=2).id), app.handle(write.enqueue("a").job_id)
            assert (standard_job.status().awaits_commit, own_job.status().awaits_commit) == (True, True)
        self.jobs.drain()
        assert app.handle(standard_job.job_id).result() == {"sum": [3]}
        assert type(app.handle(own_job.job_id).result()) is tuple

    def test_result_has_the_arguments_that_were_passed(self):
        result = add.enqueue({1: 2}, b={"$echomq": "uuid"})
        stored = add.get_result(result.id)
        assert (stored.args, stored.kwargs) == (result.args, result.kwargs)

    def test_enqueue_hook_sees_the_arguments_of_the_django_task(self):
        seen = []
        hooks = [lambda request: seen.append(request.arguments)]  # Middleware cannot be removed after the test.
        with mock.patch.object(state_of(app).middleware, "_enqueue_hooks", hooks):
            add.using(queue_name="mail").enqueue(1, b=2)
            standard.urgent.enqueue(3)
        assert seen == [{"a": 1, "b": 2}, {"number": 3}]

    def test_unique_task_has_a_result_inside_a_transaction(self):
        registered = app.registry.get(add.module_path)
        unique = registered.options(unique=True)
        with mock.patch.object(registered, "options", unique.options), transaction.atomic():
            result = add.enqueue(1)
        assert self.jobs.assert_enqueued_once(unique).job_id == result.id

    def test_declared_secret_is_hidden(self):
        results = [standard.unlock.enqueue("visa", "TopSecret"), standard.unlock.enqueue("visa", code="TopSecret")]
        self.jobs.drain(raise_errors=False)
        for result in results:
            assert app.inspector().job(result.id).record.error.startswith("[redacted] does not unlock visa")

    async def test_async_task_and_api(self):
        await Note.objects.acreate(text="a")
        result = await count_notes.aenqueue()
        await self.jobs.adrain("mail")
        await result.arefresh()
        assert result.return_value == 1

    def test_assertions_reject_django_tasks(self):
        add.enqueue(1, 2)
        with self.assertRaises(TypeError):
            self.jobs.assert_enqueued(add)
        assert [job.task for job in self.jobs.enqueued()] == [add.module_path]

    def test_run_after_defers_the_job(self):
        run_after = timezone.now().replace(microsecond=0) + timedelta(hours=1)
        result = add.using(run_after=run_after).enqueue(1)
        assert len(self.jobs.run_for(3500)) == 0
        assert add.get_result(result.id).task.run_after == run_after
        assert len(self.jobs.run_for(200)) == 1

    def test_queue_can_be_chosen_per_call(self):
        result = add.using(queue_name="mail").enqueue(1)
        assert len(self.jobs.drain("default")) == 0
        assert len(self.jobs.drain("mail")) == 1
        assert add.get_result(result.id).task.queue_name == "mail"

    def test_backend_and_queue_can_be_chosen_together(self):
        result = count_notes.using(backend="heavy", queue_name="default").enqueue()  # Async tasks ignore `executor`.
        self.jobs.drain("default")
        result.refresh()
        assert (result.return_value, result.backend) == (0, "heavy")

    def test_task_inherits_a_lane_and_passes_it_on(self):
        @app.task(name="start_fan_out")
        def start_fan_out():
            standard.fan_out.enqueue()

        start_fan_out.options(lane="acme").enqueue()
        self.jobs.drain("default")
        assert [(job.task, job.lane) for job in self.jobs.enqueued()] == [(add.module_path, "acme")] * 2

    def test_context_reports_the_attempt(self):
        result = standard.flaky.enqueue()
        self.jobs.run_for(1, raise_errors=False)
        result.refresh()
        assert (result.return_value, result.attempts) == ([2, result.id], 2)
        assert [error.exception_class for error in result.errors] == [KeyError]
        assert self.signals(result) == ["READY", "RUNNING", "RUNNING", "SUCCESSFUL"]

    def test_failure_is_reported_once_attempts_run_out(self):
        result = standard.divide.enqueue(1, 0)
        self.jobs.drain(raise_errors=False)
        result.refresh()
        assert result.status == TaskResultStatus.READY
        self.jobs.run_for(1, raise_errors=False)
        result.refresh()
        assert result.status == TaskResultStatus.FAILED
        assert [error.exception_class for error in result.errors] == [ZeroDivisionError] * 2
        assert "in divide" in result.errors[-1].traceback
        assert self.signals(result) == ["READY", "RUNNING", "RUNNING", "FAILED"]

    def test_fail_finishes_the_task_without_a_retry(self):
        result = standard.give_up.enqueue()
        self.jobs.drain()
        assert self.signals(result) == ["READY", "RUNNING", "FAILED"]
        assert issubclass(standard.give_up.get_result(result.id).errors[0].exception_class, Exception)

    def test_rollback_discards_the_task(self):
        with transaction.atomic():
            result = add.enqueue(1)
            transaction.set_rollback(True)
        assert self.signals(result) == []
        with self.assertRaises(exceptions.TaskResultDoesNotExist):
            result.refresh()

    def test_enqueued_signal_waits_for_the_commit(self):
        with transaction.atomic():
            result = add.enqueue(1)
            assert self.signals(result) == []
        assert self.signals(result) == ["READY"]

    def test_result_is_ready_before_the_commit(self):
        with transaction.atomic():
            result = add.using(priority=3).enqueue(1, b=2)
            result.refresh()
            found = add.get_result(result.id)
            assert (found.status, found.args, found.kwargs) == (TaskResultStatus.READY, [1], {"b": 2})
            assert (found.task.priority, found.enqueued_at, found.attempts) == (3, result.enqueued_at, 0)

    def test_result_does_not_exist_after_a_rollback(self):
        with transaction.atomic():
            result = add.enqueue(1)
            transaction.set_rollback(True)
        with self.assertRaises(exceptions.TaskResultDoesNotExist):
            result.refresh()

    def test_unknown_ids_do_not_exist(self):
        for result_id in ("", "nonsense", "JOB0JZGkP8smrw", str(write.enqueue("a").job_id)):
            with self.assertRaises(exceptions.TaskResultDoesNotExist):
                default_task_backend.get_result(result_id)

    def test_only_small_return_values_outlive_the_result_ttl(self):
        small, large = add.enqueue(1), add.enqueue("a" * 100_000, "b")
        self.jobs.drain()
        assert len(add.get_result(large.id).return_value["sum"][0]) == 100_001
        self.jobs.enable_expiry()
        self.jobs.clock.advance(timedelta(hours=25))
        assert add.get_result(small.id).return_value == {"sum": [1]}
        with self.assertRaises(exceptions.TaskResultDoesNotExist):
            large.refresh()

    def test_higher_priorities_run_first(self):
        tasks = [
            add.using(priority=-100),
            add,
            standard.urgent,
            add.using(priority=100),
            standard.urgent.using(priority=0),
        ]
        results = [task.enqueue(1) for task in tasks]
        self.jobs.drain()
        notes = Note.objects.using("other").filter(text__contains="RUNNING").order_by("pk")
        assert [note.text.split()[0] for note in notes] == [results[index].id for index in (3, 2, 1, 4, 0)]
        stored = [default_task_backend.get_result(result.id) for result in results]
        assert [result.task.priority for result in stored] == [-100, 0, 10, 100, 0]
        assert [stored[2].return_value, stored[4].return_value] == [10, 0]

    def test_invalid_priorities_and_unlisted_queues_are_rejected(self):
        for options in ({"priority": 101}, {"queue_name": "other"}):
            with self.assertRaises(exceptions.TaskException):
                add.using(**options)

    def test_payload_cannot_name_an_undecorated_function(self):
        add.enqueue(1)
        (job,) = self.jobs.enqueued()
        for name in (b"demo.standard.not_a_task", b"os.abort"):
            payload = app.jobs("default").get_job(job.job_id).payload
            app.jobs("default").enqueue(payload.replace(b"demo.standard.add", name).replace(b"[1]", b"[]"))
        report = self.jobs.drain(raise_errors=False)
        assert report.outcomes == {AttemptOutcome.COMPLETED: 1, AttemptOutcome.DEFERRED: 2}
        assert not Note.objects.exists()
