"""`Context.iterate` over a QuerySet. Run by `manage.py test`."""

from unittest import mock

from django.test import TransactionTestCase

from demo.models import Note
from echomq import Context
from echomq.contrib.django import app
from echomq.errors import InvalidOptionError
from echomq.testing import FakeJob, memory_app

seen = []


def visit(ctx, note):
    if note.text == "d" and ctx.retries == 0:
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


class IterationTests(TransactionTestCase):
    def test_continues_after_the_last_finished_row(self):
        self.enterContext(mock.patch("echomq.client.records.iteration._PAGE_SIZE", 2))
        jobs = self.enterContext(memory_app(app))
        Note.objects.bulk_create(Note(text=text) for text in "abcdefg")
        for task in (read, purge):
            seen.clear()
            task.enqueue()
            assert len(jobs.drain(raise_errors=False)) == 2
            assert "".join(seen) == "acdefg"

    def test_rejects_querysets_without_a_stable_position(self):
        notes = Note.objects.all()
        for rejected in (notes.order_by("text"), notes.reverse(), notes[:5], notes.values(), notes.union(notes)):
            with self.subTest(str(rejected.query)), self.assertRaises(InvalidOptionError):
                list(FakeJob().context.iterate("notes", rejected))
