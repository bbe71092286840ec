"""Calls for many jobs that fail in the middle: the caller learns what is in the queue, and enqueues the rest safely."""

import contextlib
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import hiredis
import pytest

from echomq import ConnectionOptions, EchoMQ, OutcomeUnknownError, PartialEnqueueError
from echomq.errors import WrongTypeError
from echomq.protocol.records import NewJob, StoredJob
from echomq.tasks import Task
from tests.faults.connector.scripted_server import Script, ScriptedConnection, scripted_server
from tests.support.servers import RealServer

TOTAL = 3_000  # steps of equal size, whichever comes first
PATIENT = ConnectionOptions(reply_timeout=60)  # each command takes its time on its way through the relay
MARK = b'"note"'  # stands in the payload of each job


def relay(server: RealServer, *, cut_after: int | None = None, lands: bool = False) -> Script:
    """Hand everything on to a server, and cut the link at the step after so many that admitted jobs.

    With `lands` that one happens, and its answer is lost.
    """

    def ask(upstream: socket.socket, words: list[bytes]) -> tuple[bytes, bool]:
        """Return the raw reply, and whether it is none of an error."""
        upstream.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))
        reader, raw = hiredis.Reader(), b""
        while (reply := reader.gets()) is False:
            if not (data := upstream.recv(65536)):
                raise EOFError
            raw += data
            reader.feed(data)
        return raw, not isinstance(reply, hiredis.ReplyError)

    def follow(talk: ScriptedConnection) -> None:
        left = cut_after
        with socket.socket(socket.AF_UNIX) as upstream, contextlib.suppress(EOFError):
            upstream.connect(server.unix_path)
            while True:
                words = talk.read_command()
                admits = words[0] in (b"EVALSHA", b"EVAL") and any(MARK in word for word in words[-4:])
                if admits and left == 0 and not lands:
                    return talk.half_close()
                raw, is_done = ask(upstream, words)
                if admits and is_done and left is not None:  # else the server has forgotten the script
                    if left == 0:
                        return talk.half_close()
                    left -= 1
                talk.send(raw)

    return follow


def noting(app: EchoMQ, queue: str) -> Task[..., None]:
    @app.task(queue=queue)
    async def note(number: int) -> None: ...

    return note


Items = Callable[[Task[..., None]], Sequence[Any]]
KINDS: dict[str, tuple[Items, int, int]] = {
    # What is enqueued, after how many steps the link is cut, and how many jobs a step has.
    "tuples": (lambda note: [(number,) for number in range(TOTAL)], 1, 1_000),
    "messages": (lambda note: [note.options(lane="a").message(number) for number in range(TOTAL)], 2, 1_000),
    "later": (lambda note: [note.options(delay=60).message(number) for number in range(TOTAL // 10)], 130, 1),
}


@pytest.mark.parametrize("lands", [False, True], ids=["not-sent", "not-answered"])
@pytest.mark.parametrize("kind", KINDS)
async def test_a_link_that_dies_between_the_steps_leaves_handles_and_a_rest_that_can_be_enqueued(
    server: RealServer, queue: str, kind: str, lands: bool
) -> None:
    items, steps, step = KINDS[kind]
    with scripted_server(relay(server, cut_after=steps, lands=lands), relay(server)) as peer:
        async with EchoMQ(peer.url, connection=PATIENT) as app:
            note = noting(app, queue)
            given = items(note)
            total = len(given)
            with pytest.raises(PartialEnqueueError, match=f"{steps * step} of {total} jobs are known") as caught:
                await note.enqueue_many(given)
            error = caught.value
            assert isinstance(error.cause, OutcomeUnknownError)
            assert error.__cause__ is error.cause
            known = [handle for handle in error.results if handle is not None]
            assert (len(error.results), len(known), len(error.remaining)) == (total, steps * step, total - steps * step)

            rest = await note.enqueue_many(error.remaining)
            landed = min(step, len(rest)) if lands else 0
            assert sum(not handle.is_new for handle in rest) == landed
            again = iter(rest)
            handles = [handle or next(again) for handle in error.results]
            rows = [await app.jobs(queue).get_job(handle.job_id) for handle in handles[:: total // 50]]
            numbers = [
                app.registry.decode(row.payload).to_call_args({})[1] for row in rows if isinstance(row, StoredJob)
            ]
            assert numbers == [{"number": number} for number in range(0, total, total // 50)], "each under its own id"
            counts = await app.jobs(queue).counts()
            assert counts["pending"] + counts["schedule"] + (await app.lanes(queue).depth("a")) == total


def test_plain_code_learns_the_same_of_jobs_of_bytes(server: RealServer, queue: str) -> None:
    with (
        scripted_server(relay(server, cut_after=1), relay(server)) as peer,
        EchoMQ(peer.url, connection=PATIENT) as app,
    ):
        jobs = app.jobs_sync(queue)
        payloads = [MARK + b"%d" % number for number in range(TOTAL)]
        with pytest.raises(PartialEnqueueError) as caught:
            jobs.enqueue_many(payloads)
        rest = caught.value.remaining
        assert Counter(map(type, rest)) == {NewJob: TOTAL - 1_000}
        assert {one.payload for one in rest} < set(payloads)
        assert len(jobs.enqueue_many(rest)) == len(rest)
        assert jobs.counts()["pending"] == TOTAL


async def test_a_call_of_which_nothing_was_enqueued_raises_the_plain_reason(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        jobs, note = app.jobs(queue), noting(app, queue)
        server.execute("SET", jobs.keys.pending.decode(), "no set")
        try:
            for items in ([(1,)] * TOTAL, [note.options(lane="a").message(1), note.message(1)]):
                with pytest.raises(WrongTypeError):
                    await note.enqueue_many(items)
        finally:
            server.execute("DEL", jobs.keys.pending.decode())
