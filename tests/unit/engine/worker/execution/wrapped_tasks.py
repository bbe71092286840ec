"""Sync decorators for async functions, and process tasks that use them."""

import asyncio
import functools
import os
from collections.abc import Callable
from typing import Any

from echomq import EchoMQ

app = EchoMQ("valkey://nowhere.invalid:1")


def blocking(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return asyncio.run(function(*args, **kwargs))

    return wrapper


def passing(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


async def get_pid() -> int:
    await asyncio.sleep(0)
    return os.getpid()


@app.task(executor="process")
@blocking
async def blocking_pid() -> int:
    return await get_pid()


@app.task(executor="process")
@passing
async def passing_pid() -> int:
    return await get_pid()
