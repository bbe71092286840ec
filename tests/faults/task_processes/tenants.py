"""Tasks that meet the limits of lanes. An endpoint's name says how it responds."""

import asyncio
import time

from echomq import EchoMQ, Limit, RateLimited, Task

app = EchoMQ()
_HOUR = 3600


def _post(endpoint: str) -> float:
    """Return how long the request takes."""
    if endpoint in {"lane", "key"}:
        raise RateLimited(600, scope="key" if endpoint == "key" else "lane")
    return _HOUR if endpoint == "hanging" else 0


def _call(endpoint: str) -> None:
    time.sleep(_post(endpoint))


async def _acall(endpoint: str) -> None:
    await asyncio.sleep(_post(endpoint))


def _define(name: str, limit: Limit) -> list[Task[[str], None]]:
    return [app.task(name=name, limit=limit)(_call), app.task(name=f"{name}_async", limit=limit)(_acall)]


geocode = _define("geocode", Limit(rate="10/s"))
deliver = _define("deliver", Limit(concurrency=2, key="endpoint"))
