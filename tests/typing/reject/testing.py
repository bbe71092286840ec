"""Misuse of the test helpers."""

from echomq import EchoMQ
from echomq.testing import AppUnderTest, MemoryApp

app = EchoMQ()


@app.task
async def welcome(user_id: int, *, loud: bool = False) -> str:
    return f"{user_id}"


def check(test: MemoryApp, real: AppUnderTest) -> None:
    test.assert_enqueued(welcome.options(lane=7.5), 42)  # error: arg-type
    test.assert_not_enqueued(42)  # error: arg-type
    real.clock.advance(60)  # error: attr-defined
    real.drain(7)  # error: arg-type
    test.drain(raise_errors="no")  # error: arg-type
