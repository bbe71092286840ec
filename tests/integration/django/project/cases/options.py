"""Options per task with `django.tasks`. Run by `manage.py test`."""

import pickle
from unittest import skipUnless
from uuid import uuid4

import django
from django.test import TestCase

from demo import standard
from demo.standard import TaskResultStatus, task
from echomq import Limit, Secret, Unique
from echomq.contrib.django import app
from echomq.errors import InvalidTaskError
from echomq.testing import memory_app

if standard.ACCEPTS_OPTIONS:

    @task(max_attempts=1, aliases=["former.fail"], retry_strategy=lambda *_: None)
    def fail():
        raise KeyError("always")

    @task(takes_context=True, unique=Unique(by=["order", "kind"]), tags=["order:{order}", "kind:{kind}"])
    def notify(context, order, kind="mail", text=""): ...

    @task(limit=Limit(rate="1/h", key="order"))
    def ship(*, order: int): ...

    @task(limit=Limit(concurrency=1, key="order"))
    def pack(*, order): ...

    @task(aliases=["former.book"], unique=Unique(name="former.book"), limit=Limit(concurrency=1, name="former.book"))
    def reserve(order): ...

    @task(interruptible=False)
    def thread_only(): ...


@task
def log_in(user, password):
    return user


def plain(order): ...


def with_secret(*, code: Secret[str]): ...


@skipUnless(standard.ACCEPTS_OPTIONS, "Django 6.0 has no options per task")
class OptionTests(TestCase):
    databases = frozenset({"default", "other"})

    def setUp(self):
        self.jobs = self.enterContext(memory_app(app))

    def test_option_applies_to_the_task_and_its_copies(self):
        copies = [fail, fail.using(priority=1)]
        if django.VERSION >= (6, 1):
            copies.append(pickle.loads(pickle.dumps(fail)))
        results = [copy.enqueue() for copy in copies]
        self.jobs.run_for(1, raise_errors=False)
        for result in results:
            result.refresh()
            assert (result.status, result.attempts) == (TaskResultStatus.FAILED, 1)

    def test_history_drops_a_password(self):
        for enqueued in (log_in.enqueue("ada", "hunter2"), log_in.enqueue("ada", password="hunter2")):
            self.jobs.drain()
            result = log_in.get_result(enqueued.id)
            assert (result.return_value, [*result.args, *result.kwargs.values()]) == ("ada", ["ada", "[redacted]"])
            assert "`password`" in str(app.bulk().rerun([result.id]).notes)

    def test_job_with_a_former_name_has_a_result(self):
        for name in ("former.fail", "former.fail-once", "cases.options.fail-default"):
            job = app.task_by_name(name).enqueue(args=[], kwargs={}, backend="default")
            self.jobs.drain(raise_errors=False)
            assert fail.get_result(job.job_id).errors[0].exception_class is KeyError

    def test_unique_and_tags_use_the_parameters_of_the_function(self):
        first = notify.enqueue(1)
        notify.using(priority=1).enqueue(kind="mail", order=1, text="again")
        other = notify.enqueue(2)
        assert {job.job_id for job in self.jobs.enqueued()} == {first.id, other.id}
        assert set(app.history().get(first.id).tags) == {"order:1", "kind:mail"}

    def test_limit_applies_to_each_key_over_all_backends(self):
        results = [ship.enqueue(order=1), ship.using(backend="once").enqueue(order=1), ship.enqueue(order=2)]
        self.jobs.drain()
        assert [ship.get_result(result.id).is_finished for result in results] == [True, False, True]

    def test_operator_writes_a_key_as_it_is_annotated(self):
        jobs = app.jobs("default")
        jobs.pause_key(ship.module_path, "1")
        jobs.pause_key(ship.module_path, "str:2")
        results = [ship.enqueue(order=order) for order in (1, "1", 2, "2")]
        self.jobs.drain()
        assert [ship.get_result(result.id).is_finished for result in results] == [False, True, True, False]

    def test_key_without_an_annotation_is_plain_json(self):
        order = str(uuid4())
        app.jobs("default").pause_key(pack.module_path, order)
        result = pack.enqueue(order=order)
        self.jobs.drain()
        assert not pack.get_result(result.id).is_finished

    def test_number_and_its_text_are_one_key_without_an_annotation(self):
        assert notify.enqueue(7).id == notify.enqueue("7").id
        app.jobs("default").pause_key(pack.module_path, "7")
        results = [pack.enqueue(order=order) for order in (7, "7", 8)]
        self.jobs.drain()
        assert [pack.get_result(result.id).is_finished for result in results] == [False, False, True]

    def test_renamed_task_needs_the_name_of_its_limit_and_uniqueness(self):
        assert reserve.enqueue(1).id == reserve.enqueue(1).id != reserve.using(backend="once").enqueue(1).id
        for options in ({"unique": True}, {"limit": Limit(concurrency=1)}):
            with self.assertRaisesMessage(InvalidTaskError, 'name="former.plain"'):
                task(aliases=["former.plain"], **options)(plain)

    def test_conflict_with_another_backend_is_raised_when_that_is_chosen(self):
        with self.assertRaisesMessage(InvalidTaskError, "interruptible"):
            thread_only.using(backend="heavy")

    def test_wrong_option_names_the_task_and_the_cure(self):
        for function, options, expected in (
            (plain, {"max_atempts": 1}, "Did you mean `max_attempts`"),
            (plain, {"max_attempts": 0}, "max_attempts must"),
            (plain, {"queue": "mail"}, "Use `queue_name`"),
            (plain, {"delay": 1}, "run_after"),
            (plain, {"unique": Unique(by=["id"])}, "(order)"),
            (plain, {"limit": Limit(concurrency=1, key="order")}, "(*, order)"),
            (with_secret, {"tags": ["{code}"]}, "not secret"),
            (with_secret, {"limit": Limit(concurrency=1, key="code")}, "is secret"),
        ):
            with self.subTest(options), self.assertRaisesMessage(InvalidTaskError, expected) as raised:
                task(**options)(function)
            assert raised.exception.task == f"{__name__}.{function.__name__}"
