"""Tasks that are stopped while they commit, or while they use objects that other jobs share."""

import contextlib
import importlib
import itertools
import logging
import os
import queue
import random
import time
from collections.abc import Iterator
from pathlib import Path

import django
import redis
import requests
import sqlalchemy as sa
from django.db import connection, transaction
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from demo.models import Note
from echomq import Context
from echomq.contrib.django import app
from echomq.contrib.sqlalchemy import install

django_task = importlib.import_module("django_tasks" if django.VERSION < (6,) else "django.tasks").task

ENGINE = sa.create_engine("postgresql+psycopg://", pool_size=int(os.environ.get("POOL_SIZE", "20")), max_overflow=0)
ASYNC_ENGINE = create_async_engine("postgresql+psycopg://", poolclass=sa.NullPool)
install(app, ENGINE, outbox=False)
install(app, ASYNC_ENGINE, outbox=False)
INSERT = sa.text("INSERT INTO demo_note (text) VALUES (:text)")
HTTP = requests.Session()
HTTP.mount("http://", requests.adapters.HTTPAdapter(pool_maxsize=2, pool_block=True))
REDIS = redis.Redis(connection_pool=redis.BlockingConnectionPool.from_url(os.environ["REDIS_URL"], max_connections=2))
TOKENS = queue.Queue()
TOKENS.put("the only one")
LOG = logging.Logger("shared")
LOG.addHandler(logging.FileHandler(os.devnull))
IMPORTS = itertools.count()


@app.task(queue="mail")
def receipt() -> None: ...


@django_task(queue_name="mail")
def django_receipt(): ...


def order_with_django(text):
    with transaction.atomic():
        Note.objects.create(text=text)
        receipt.enqueue()


@transaction.atomic
def order_with_django_tasks(text):
    Note.objects.create(text=text)
    transaction.on_commit(lambda: [time.sleep(0), django_receipt.enqueue()])


def order_with_session(text):
    with Session(ENGINE) as session:
        session.execute(INSERT, {"text": text})
        receipt.enqueue()
        session.commit()


def order_with_connection(text):
    with ENGINE.begin() as database:
        database.execute(INSERT, {"text": text})
        receipt.enqueue()


ORDERS = [order_with_django, order_with_django_tasks, order_with_session, order_with_connection]


def order_forever(ctx: Context, way: int) -> None:
    while True:
        ORDERS[way](str(ctx.job_id))


def ignore_errors() -> None:
    while True:
        with contextlib.suppress(Exception), transaction.atomic():
            connection.cursor().execute("SELECT pg_sleep(0.01)")


KINDS = {
    "default": {},
    "plain": {"executor": "thread"},
    "thread": {"executor": "thread", "interruptible": True},
    "process": {"executor": "process"},
}
for kind, options in KINDS.items():
    app.task(name=f"order_{kind}", max_attempts=1, **options)(order_forever)
    app.task(name=f"ignore_errors_{kind}", max_attempts=1, cancel_timeout=3600, **options)(ignore_errors)


@app.task(name="order_async", max_attempts=1)
async def order_async(ctx: Context, way: int) -> None:
    async with ASYNC_ENGINE.connect() as database, AsyncSession(ASYNC_ENGINE) as session:
        holder = database if way % 2 else session
        while True:
            await holder.execute(INSERT, {"text": str(ctx.job_id)})
            await receipt.aenqueue()
            await holder.commit()


def use_pool(_text):
    for _ in range(20):
        with ENGINE.connect():
            pass


def use_requests(text):
    assert HTTP.get(f"{os.environ['ECHO_URL']}/{text}").text == f"/{text}"


def use_redis(text):
    assert REDIS.pipeline().echo(text).ping().execute() == [text.encode(), True]


def use_queue(text):
    for _ in range(20):
        token = TOKENS.get()
        try:
            LOG.warning(text)
        finally:
            TOKENS.put(token)


def use_import(_text):
    """Every third call is a first import. As with a native extension, a second one fails."""
    name = f"plugin_{next(IMPORTS) // 3}"
    with contextlib.suppress(FileExistsError):
        Path(f"{name}.py").symlink_to(Path(__file__).with_name("plugin.py"))
    importlib.invalidate_caches()
    assert importlib.import_module(name).IS_READY


@app.task(
    name="mixed",
    max_attempts=1,
    executor="thread",
    interruptible=True,
    cancel_timeout=int(os.environ.get("CANCEL_TIMEOUT", "2")),
)
def mixed(seed: int, is_endless: bool) -> None:
    actions = [*ORDERS, use_pool, use_requests, use_redis, use_queue, use_import]
    random.Random(seed).shuffle(actions)
    for action in itertools.cycle(actions) if is_endless else actions:
        action(str(seed))


if os.environ.get("PINS_DEFAULT_JOBS"):  # As in `pin_default_jobs`, which this project cannot import.

    @app.lifespan(queues=["default"])
    def pinned() -> Iterator[None]:
        yield
