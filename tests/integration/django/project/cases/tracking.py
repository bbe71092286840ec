"""A table with one row per job, kept by middleware. Run by `manage.py test`, on its own."""

from contextlib import suppress

from asgiref.sync import async_to_sync
from django.db import transaction
from django.test import TransactionTestCase

from demo.models import Note
from demo.standard import add
from echomq import Context, Middleware
from echomq.contrib.django import app
from echomq.testing import memory_app


class Tracking(Middleware):
    def on_enqueue(self, request):
        Note.objects.create(text=f"{request.job_id} queued")

    def on_success(self, ctx, result):
        Note.objects.filter(text=f"{ctx.job_id} queued").update(text=f"{ctx.job_id} {result}")

    def on_discard(self, job):
        Note.objects.filter(text=f"{job.job_id} queued").update(text=f"{job.job_id} {job.reason}")


app.add_middleware(Tracking())


@app.task(unique=True)
def once() -> str:
    return "done"


@app.task
def child() -> str:
    return "done"


@app.task
async def parent(ctx: Context) -> str:
    return await ctx.await_for("children", child.node())


class TrackingTests(TransactionTestCase):
    databases = frozenset({"default", "other"})

    def setUp(self):
        self.jobs = self.enterContext(memory_app(app))

    def rows(self):
        return [tuple(note.text.split(maxsplit=1)) for note in Note.objects.order_by("pk")]

    def test_row_of_a_django_task_exists_before_the_commit(self):
        with transaction.atomic():
            result = add.enqueue(1)
            assert self.rows() == [(result.id, "queued")]
        self.jobs.drain("default")
        assert self.rows() == [(result.id, "{'sum': [1]}")]

    def test_rollback_leaves_no_row_job_or_signal(self):
        with suppress(LookupError), transaction.atomic():
            add.enqueue(1)
            raise LookupError
        assert (self.rows(), self.jobs.enqueued(), Note.objects.using("other").count()) == ([], [], 0)

    def test_duplicate_is_discarded_at_the_commit(self):
        with transaction.atomic():
            first, second = once.enqueue().status().job_id, once.enqueue().status().job_id
        self.jobs.drain("default")
        assert self.rows() == [(first, "done"), (second, "duplicate")]

    def test_hooks_can_use_the_orm_for_every_async_enqueue(self):
        async def view():
            await once.aenqueue()
            await once.aenqueue()
            await child.aenqueue_many([(), ()])
            await child.aenqueue_many([child.message()])
            await child.node().aenqueue()
            await parent.aenqueue()

        async_to_sync(view)()
        self.jobs.drain("default")
        assert [state for _, state in self.rows()] == ["done", "duplicate", *["done"] * 6]

    def test_row_and_job_of_async_code_share_the_enclosing_transaction(self):
        with suppress(LookupError), transaction.atomic():
            async_to_sync(child.aenqueue)()
            raise LookupError
        with transaction.atomic():
            job = async_to_sync(child.aenqueue)()
            assert self.jobs.enqueued() == []
        self.jobs.drain("default")
        assert self.rows() == [(job.job_id, "done")]
