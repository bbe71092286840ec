"""Misuse of the test helpers."""

from echomq import Context, EchoMQ
from echomq.testing import AppUnderTest, MemoryApp

app = EchoMQ()


@app.task
async def welcome(user_id: int, *, loud: bool = False) -> str:
    return f"{user_id}"


@app.task
async def with_context(ctx: Context, user_id: int) -> str:
    return f"{user_id}"


@app.task
def two(number: int, subject: str = "") -> None: ...


def check(test: MemoryApp, real: AppUnderTest) -> None:
    test.assert_enqueued(welcome, "x")  # error: call-overload
    test.assert_enqueued(welcome.options(lane="acme"), "x")  # error: call-overload
    test.assert_enqueued(welcome.options(lane=7.5), 42)  # error: arg-type, call-overload
    test.assert_enqueued(welcome, 42, loud="very")  # error: arg-type
    test.assert_enqueued(with_context, "x")  # error: call-overload
    test.assert_enqueued(two.options(lane="acme"), 1, 2)  # error: call-overload
    test.assert_enqueued(two, 1, lane="acme")  # error: call-arg
    test.assert_not_enqueued(42)  # error: call-overload
    real.clock.advance(60)  # error: attr-defined
    real.drain(7)  # error: arg-type
    test.drain(raise_errors="no")  # error: arg-type
