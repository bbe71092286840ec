"""`Context.iterate` over a QuerySet. Run by `manage.py test`."""

from unittest import mock

from django.db import models
from django.test import TransactionTestCase
from django.test.utils import isolate_apps

from demo.models import Note
from echomq import Context, Snooze
from echomq.contrib.django import app
from echomq.errors import InvalidOptionError
from echomq.testing import FakeJob, memory_app

seen = []


def visit(ctx, note):
    if note.text == "d" and ctx.attempt == 1:
        raise OSError
    seen.append(note.text)


@app.task(backoff=0)
def purge(ctx: Context) -> None:
    for note in ctx.iterate("notes", Note.objects.exclude(text="b")):
        visit(ctx, note)
        if note.text != "c":
            note.delete()


@app.task(backoff=0)
async def read(ctx: Context) -> None:
    async for note in ctx.aiterate("notes", Note.objects.exclude(text="b")):
        visit(ctx, note)


@app.task(backoff=0)
def read_values(ctx: Context) -> None:
    notes = Note.objects.exclude(text="b")
    shapes = [
        notes.values_list("pk"),
        notes.values_list("id", flat=True),
        notes.values_list("text", "pk", named=True),
        notes.values_list(),
        notes.values("text", "pk"),
        notes.values(),
    ]
    for number, rows in list(enumerate(shapes))[max(ctx.attempt - 2, 0) :]:
        for row in ctx.iterate(f"shape {number}", rows):
            seen.append(row)
            if ctx.attempt == number + 1 and row == rows.order_by("pk")[2]:
                seen.pop()
                raise Snooze(0)
        assert seen == list(rows.order_by("pk"))
        seen.clear()


@app.task(backoff=0)
def read_in_order(ctx: Context, *, as_list: bool) -> None:
    notes = Note.objects.order_by("-text")
    for note in ctx.iterate("notes", list(notes) if as_list else notes):
        visit(ctx, note)
        Note.objects.filter(pk=note.pk).update(text="0")  # It moves to the end.
        if note.text == "f":
            note.delete()


@app.task(backoff=0)
async def aread_in_order(ctx: Context) -> None:
    async for note in ctx.aiterate("notes", Note.objects.order_by("-text")):
        visit(ctx, note)


@app.task(backoff=0)
def stream(ctx: Context) -> None:
    for note in ctx.iterate("notes", Note.objects.order_by("pk").iterator()):
        visit(ctx, note)
        Note.objects.filter(pk=note.pk).update(text="0")


@app.task(backoff=0)
async def count(ctx: Context, order: str, total: int | None) -> None:
    async for note in ctx.aiterate("notes", Note.objects.order_by(order), total=total):
        visit(ctx, note)
        if note.text == "e":
            await ctx.asleep("nap", 3600)


class IterationTests(TransactionTestCase):
    def test_stream_of_models_continues_after_their_fields_have_changed(self):
        jobs = self.enterContext(memory_app(app))
        Note.objects.bulk_create(Note(text=text) for text in "abcdefg")
        seen.clear()
        stream.enqueue()
        assert len(jobs.drain(raise_errors=False)) == 2
        assert "".join(seen) == "abcdefg"

    def test_progress_counts_the_rows_of_earlier_attempts(self):
        self.enterContext(mock.patch("echomq.features.steps.aio._PROGRESS_INTERVAL_S", 0))
        jobs = self.enterContext(memory_app(app))
        Note.objects.bulk_create(Note(text=text) for text in "abcdefgh")
        for order, total, fraction in (("pk", 8, 0.5), ("text", None, 0.5), ("pk", None, None)):
            job = count.enqueue(order, total)
            jobs.drain(raise_errors=False)
            assert job.status().fraction == fraction

    def test_continues_after_the_last_finished_row(self):
        self.enterContext(mock.patch("echomq.features.steps.querysets._PAGE_SIZE", 2))
        jobs = self.enterContext(memory_app(app))
        Note.objects.bulk_create(Note(text=text) for text in "abcdefg")
        for task in (read, purge):
            seen.clear()
            task.enqueue()
            assert len(jobs.drain(raise_errors=False)) == 2
            assert "".join(seen) == "acdefg"

    def test_continues_in_the_order_of_the_query(self):
        self.enterContext(mock.patch("echomq.features.steps.querysets._PAGE_SIZE", 2))
        jobs = self.enterContext(memory_app(app))
        for task, kwargs in ((aread_in_order, {}), *((read_in_order, {"as_list": each}) for each in (True, False))):
            Note.objects.all().delete()
            Note.objects.bulk_create(Note(text=text) for text in "acegbdf")
            seen.clear()
            task.enqueue(**kwargs)
            assert len(jobs.drain(raise_errors=False)) == 2
            assert "".join(seen) == "gfedcba"

    def test_continues_with_values(self):
        self.enterContext(mock.patch("echomq.features.steps.querysets._PAGE_SIZE", 2))
        jobs = self.enterContext(memory_app(app))
        Note.objects.bulk_create(Note(text=text) for text in "abcdefg")
        seen.clear()
        read_values.enqueue()
        assert [attempt.outcome for attempt in jobs.drain()][6:] == ["completed"]

    @isolate_apps("demo")
    def test_rejects_querysets_without_a_stable_position(self):
        class Node(models.Model):
            parent = models.ForeignKey("self", models.CASCADE, related_name="children")

            class Meta:
                app_label = "demo"

        notes = Note.objects.all()
        values = notes.values_list("text", flat=True), Node.objects.values("pk", "parent__children__id")
        for rejected in (notes[:5], notes.union(notes), *values):
            with self.subTest(str(rejected.query)), self.assertRaises(InvalidOptionError):
                next(FakeJob().context.iterate("notes", rejected))
