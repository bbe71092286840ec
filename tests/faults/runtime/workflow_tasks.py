"""Workflow tasks that run in task processes, on a sharded queue."""

from echomq import Context, EchoMQ
from echomq.workflows import group

app = EchoMQ(shards={"default": 3})


@app.task(executor="process", result_ttl=None)
def square(number: int) -> int:
    return number * number


@app.task(executor="process", max_attempts=1)
def sum_squares(ctx: Context, count: int) -> int:
    return sum(ctx.wait_for("children", group(square.node(number) for number in range(count))))
