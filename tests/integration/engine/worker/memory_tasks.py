"""A process task that fails with a local variable in a reference cycle."""

import gc
import weakref

from echomq import Context, EchoMQ

app = EchoMQ()


class Block:
    """Stands for a large value."""


_blocks: weakref.WeakSet[Block] = weakref.WeakSet()


@app.task(executor="process", max_attempts=1)
def count_blocks_or_fail(ctx: Context, how: str) -> int:
    gc.disable()
    if how == "count":
        return len(_blocks)
    _blocks.add(block := Block())
    if how == "step":
        ctx.step("fail", lambda: _fail(block))
    error = ValueError()
    raise error


def _fail(_block: Block) -> None:
    raise ValueError
