"""The test helpers accept the same arguments as `enqueue`."""

from typing import assert_type

from echomq import Context, EchoMQ
from echomq.testing import AppUnderTest, MemoryApp, memory_app
from echomq.testing.assertions import EnqueuedJob
from echomq.testing.drain import DrainReport

app = EchoMQ()


@app.task
async def welcome(user_id: int, *, loud: bool = False) -> str:
    return f"{user_id}"


@app.task
async def with_context(ctx: Context, user_id: int) -> str:
    return f"{user_id}"


@app.task
def two(number: int, subject: str = "") -> None: ...


async def check(test: MemoryApp, real: AppUnderTest) -> None:
    assert_type(test.assert_enqueued(welcome, 42), list[EnqueuedJob])
    test.assert_enqueued(welcome)
    assert_type(test.assert_enqueued_once(welcome), EnqueuedJob)
    test.assert_enqueued(welcome.options(lane="acme", delay=60))
    test.assert_enqueued(welcome, 42, loud=True)
    test.assert_enqueued(welcome, user_id=42)
    test.assert_enqueued_once(welcome.options(lane="acme"), 42)
    test.assert_enqueued(with_context, 42)
    test.assert_enqueued(with_context.options(lane="acme"), 42)
    test.assert_enqueued(two.options(lane="acme"), 1)
    test.assert_enqueued(two.options(headers={"trace": "1"}), 1, "subject")
    test.assert_not_enqueued(two, subject="without the required argument")
    assert_type(await test.adrain("mail", raise_errors=False), DrainReport)
    assert_type(real.drain(limit=10), DrainReport)
    assert_type(await test.arun_for(60), DrainReport)
    test.clock.advance(60)


with memory_app(app) as in_memory:
    assert_type(in_memory, MemoryApp)
    assert_type(in_memory.app, EchoMQ)
