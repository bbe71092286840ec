"""Those who ask together: by how many questions, and who hears what. The server is played by hand."""

import asyncio
from collections.abc import Sequence

import pytest

from echomq.client.results.diagnostics import Crowd
from echomq.errors import DisconnectedError, EchoMQError, WrongTypeError
from echomq.protocol.ids import JobId

JOBS = [JobId.from_snowflake(number) for number in range(1, 2_502)]
BROKEN = JOBS[1]


class Server:
    """Answers with the name of the queue and the job, and once with an error."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, int]] = []
        self.error: EchoMQError | None = None

    async def ask(self, queue: str, jobs: Sequence[JobId]) -> Sequence[str | EchoMQError]:
        self.asked.append((queue, len(jobs)))
        await asyncio.sleep(0)
        if self.error is not None:
            raise self.error
        return [WrongTypeError("WRONGTYPE", operation=str(job)) if job == BROKEN else f"{queue} {job}" for job in jobs]


async def test_thousands_who_come_together_ask_in_batches_and_each_hears_of_its_own_job() -> None:
    server = Server()
    crowd = Crowd(server.ask)
    jobs = [job for job in JOBS if job != BROKEN]
    answers = await asyncio.gather(*[crowd.answer("mail", job) for job in jobs])
    assert answers == [f"mail {job}" for job in jobs]
    assert server.asked == [("mail", 1_000), ("mail", 1_000), ("mail", 500)]


async def test_who_comes_later_is_asked_for_too() -> None:
    server = Server()
    crowd = Crowd(server.ask)
    for _ in range(2):
        assert await crowd.answer("mail", JOBS[0]) == f"mail {JOBS[0]}"
    assert server.asked == [("mail", 1)] * 2


async def test_each_queue_is_asked_about_its_own_jobs() -> None:
    server = Server()
    crowd = Crowd(server.ask)
    asking = [crowd.answer(queue, job) for job in (JOBS[0], JOBS[2]) for queue in ("mail", "web")]
    assert await asyncio.gather(*asking) == [
        f"{queue} {job}" for job in (JOBS[0], JOBS[2]) for queue in ("mail", "web")
    ]
    assert server.asked == [("mail", 2), ("web", 2)]


async def test_an_error_about_one_job_is_raised_to_whoever_asked_about_it() -> None:
    crowd = Crowd(Server().ask)
    good, broken = await asyncio.gather(*[crowd.answer("mail", job) for job in JOBS[:2]], return_exceptions=True)
    assert good == f"mail {JOBS[0]}"
    assert isinstance(broken, WrongTypeError)


async def test_an_error_about_all_is_raised_to_all_and_the_next_ones_ask_anew() -> None:
    server = Server()
    crowd = Crowd(server.ask)
    server.error = DisconnectedError("the link was lost")
    answers = await asyncio.gather(*[crowd.answer("mail", job) for job in JOBS[:3]], return_exceptions=True)
    assert answers == [server.error] * 3
    server.error = None
    assert await crowd.answer("mail", JOBS[0]) == f"mail {JOBS[0]}"


async def test_who_is_cancelled_leaves_the_others_asking() -> None:
    crowd = Crowd(Server().ask)
    one, other = (asyncio.ensure_future(crowd.answer("mail", job)) for job in (JOBS[0], JOBS[2]))
    await asyncio.sleep(0)
    one.cancel()
    with pytest.raises(asyncio.CancelledError):
        await one
    assert await other == f"mail {JOBS[2]}"
