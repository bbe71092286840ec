"""An application that runs the code in `AT_IMPORT` when it is imported, and the code in `IN_LIFESPAN` at startup."""

import os

exec(os.environ.get("AT_IMPORT", ""))

from collections.abc import AsyncIterator, Iterator  # noqa: E402

from echomq import EchoMQ  # noqa: E402

app = EchoMQ()


@app.lifespan
def patch_in_thread() -> Iterator[None]:
    exec(os.environ.get("IN_SYNC_LIFESPAN", ""))
    yield


@app.lifespan
async def patch() -> AsyncIterator[None]:
    exec(os.environ.get("IN_LIFESPAN", ""))
    yield


@app.lifespan
def needs_a_thread() -> Iterator[None]:
    yield


@app.task(name="double")
def double(number: int) -> int:
    return 2 * number
