"""Tasks that change what a later or a concurrent attempt could inherit: Flask's context, decimals and the folder."""

import asyncio
import decimal
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from flask import Flask, g
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Integer
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from echomq import BatchItem, Context, EchoMQ, Middleware

app = EchoMQ(task_defaults={"max_attempts": 1})
FOLDER = Path(os.environ.get("CLEAN_START_FOLDER", "."))
PUSHED_BY = os.environ.get("CLEAN_START_PUSHED_BY")  # Not set in the test's own process.


class Base(DeclarativeBase):
    pass


class Payment(Base):
    __tablename__ = "payment"
    id: Mapped[int] = mapped_column(Integer, primary_key=True)


db, web = SQLAlchemy(model_class=Base), Flask(__name__)
web.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{FOLDER.absolute()}/shop.db"
db.init_app(web)

if PUSHED_BY is not None:
    decimal.getcontext().prec = 7
if PUSHED_BY == "import":
    web.app_context().push()


@app.lifespan
def push_context() -> Iterator[None]:
    if PUSHED_BY == "lifespan":
        web.app_context().push()
    yield


@web.teardown_appcontext
def report_teardown(_error: BaseException | None) -> None:
    if "owner" in g:
        os.write(1, f"torn down {g.owner}\n".encode())


class Audit(Middleware):
    def on_success(self, ctx: Context, result: object) -> None:
        if ctx.task.startswith("inspect"):
            g.owner = f"{g.get('owner', 'the hook')} of {ctx.task}"
            decimal.getcontext().prec = 3


app.add_middleware(Audit())


def wait_for(name: str) -> None:
    while not (FOLDER / name).exists():
        time.sleep(0.01)


def accept() -> None:
    db.session.add(Payment(id=1))
    (FOLDER / "added").touch()
    wait_for("declined")
    db.session.commit()


def decline() -> None:
    wait_for("added")
    db.session.add(Payment(id=2))
    db.session.rollback()
    db.session.add(Payment(id=3))  # Is left behind in the session.
    (FOLDER / "declined").touch()


def inspect_and_change(ctx: Context) -> list[Any]:
    found = [decimal.getcontext().prec, g.get("owner"), len(db.session.new)]
    decimal.getcontext().prec, g.owner = 2, ctx.task
    db.session.add(Payment(id=4))
    return found


accept_default, decline_default = (app.task(name=f"{each.__name__}_default")(each) for each in (accept, decline))
accept_thread = app.task(name="accept_thread", executor="thread")(accept)
decline_thread = app.task(name="decline_thread", executor="thread")(decline)
inspect_default = app.task(name="inspect_default")(inspect_and_change)
inspect_thread = app.task(name="inspect_thread", executor="thread")(inspect_and_change)
inspect_process = app.task(name="inspect_process", executor="process")(inspect_and_change)


@app.task(name="inspect_async")
async def inspect_async(ctx: Context) -> list[Any]:
    await asyncio.sleep(0)
    return inspect_and_change(ctx)


@app.batch_task(name="inspect_batch", max_size=1)
def inspect_batch(ctx: Context, items: list[BatchItem[int, list[Any]]]) -> None:
    items[0].complete(inspect_and_change(ctx))


def wander(fails: bool) -> tuple[int, str]:
    started_in = str(Path.cwd())
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        if fails:
            raise ValueError(folder)
    return os.getpid(), started_in


wander_default = app.task(name="wander_default")(wander)
wander_process = app.task(name="wander_process", executor="process")(wander)
