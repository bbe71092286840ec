"""The objects of an ORM are rejected with the advice to pass a primary key, and never to register their class."""

from dataclasses import dataclass
from typing import Any

import pytest
from django.db import models
from django.utils.functional import SimpleLazyObject
from sqlalchemy import orm

from echomq import Context, EchoMQ, JobFailedError
from echomq.errors import InvalidArgumentsError, InvalidResultError, InvalidTaskError
from echomq.testing import memory_app
from tests.unit.serialization.test_values import as_result, echo_task


class Base(orm.DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Team(orm.MappedAsDataclass, Base):
    __tablename__ = "teams"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


@dataclass
class Receipt:
    order: models.Model


ROW = object.__new__(models.Model)  # A model of our own would need Django's settings, which are global.


def check_advice(error: BaseException) -> None:
    assert "primary key" in str(error)
    assert "register" not in str(error)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Any, ROW),
        (int, ROW),
        (models.Model, ROW),
        (list[models.Model | None], [ROW]),
        (Receipt, Receipt(ROW)),
        (Receipt | Team, Receipt(ROW)),
        (Any, SimpleLazyObject(lambda: ROW)),
        (Any, models.QuerySet()),
        (models.QuerySet, models.QuerySet()),
        (Any, models.Manager()),
        (Any, User(id=1)),
        (User, User(id=1)),
        (Any, Team(id=1)),
        (Team, Team(id=1)),
        (Any, orm.Query(User)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_argument_or_result_asks_for_the_primary_key(hint: Any, value: object) -> None:
    with pytest.raises((InvalidArgumentsError, InvalidTaskError)) as argument_error:
        echo_task(hint).message(value)
    with pytest.raises((InvalidResultError, InvalidTaskError)) as result_error:
        as_result(echo_task(hint), value)
    check_advice(argument_error.value)
    check_advice(result_error.value)


@pytest.mark.parametrize("hint", [Any, User])
def test_step_asks_for_the_primary_key(hint: Any) -> None:
    def load() -> User:
        return User(id=1)

    load.__annotations__["return"] = hint
    with memory_app(EchoMQ()) as test:

        @test.app.task(max_attempts=1)
        def greet(ctx: Context) -> None:
            ctx.step("load", load)

        job = greet.enqueue()
        test.drain(raise_errors=False)
        with pytest.raises(JobFailedError) as error:
            job.result()
    check_advice(error.value)
