"""Tasks that a task process can import."""

from dataclasses import dataclass

from echomq import Context, EchoMQ

app = EchoMQ()


@dataclass
class Summary:
    rows: int


@app.task
def load(ctx: Context, rows: int) -> Summary:
    ctx.progress(1, {"rows": rows})
    return Summary(rows)


@app.task
async def count(ctx: Context, rows: int) -> tuple[int, int]:
    await ctx.aprogress(1, {"rows": rows})
    return rows, 0
