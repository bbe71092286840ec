"""Callers leave out injected parameters. pyright checks this file too."""

from collections.abc import AsyncIterator, Iterator
from typing import assert_type

from echomq import Context, Depends, EchoMQ, JobHandle

app = EchoMQ(task_defaults={"timeout": 60, "max_attempts": None})


class Session:
    name = "main"


async def get_session() -> AsyncIterator[Session]:
    yield Session()


@app.lifespan
async def count() -> AsyncIterator[int]:
    yield 1


@app.lifespan(queues=["mail"], concurrency=1)
def open_session() -> Iterator[Session]:
    yield Session()


@app.task
async def rename(user_id: int, db: Session = Depends(get_session)) -> str:
    return f"{db.name} {user_id}"


@app.task(queue="mail")
def notify(ctx: Context, user_id: int, *, db: Session = Depends(Session)) -> int:
    return ctx.attempt + user_id + len(db.name)


async def main() -> None:
    assert_type(count(), AsyncIterator[int])
    assert_type(open_session(), Iterator[Session])
    app.lifespan(queues=["mail"], concurrency="1")  # type: ignore[call-overload]  # pyright: ignore[reportArgumentType]
    assert_type(await rename.aenqueue(1), JobHandle[str])
    assert_type(notify.options(delay=1).enqueue(user_id=1), JobHandle[int])
    assert_type(await rename(1, db=Session()), str)
    rename.enqueue("1")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
