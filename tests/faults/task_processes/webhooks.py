"""Tasks whose endpoint is a directory. They log their requests there, and its other files decide the response."""

import os
import signal
from pathlib import Path

from echomq import EchoMQ, Limit, RateLimited

app = EchoMQ()
_LIMIT = Limit(concurrency=4, key="endpoint")


def _post(endpoint: str, event: int) -> None:
    with Path(endpoint, "requests").open("a") as requests:
        requests.write(f"{event}\n")
    if (crash := Path(endpoint, "crash")).exists():
        crash.unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    if (down := Path(endpoint, "down")).exists():
        raise RateLimited(float(down.read_text()), scope="key")


@app.task(limit=_LIMIT, max_attempts=2)
def deliver(endpoint: str, event: int) -> None:
    _post(endpoint, event)


@app.task(limit=_LIMIT, max_attempts=1, executor="thread")
def deliver_in_thread(endpoint: str, event: int) -> None:
    _post(endpoint, event)


@app.task(limit=_LIMIT, max_attempts=1)
async def deliver_async(endpoint: str, event: int) -> None:
    _post(endpoint, event)
