"""Both ways to declare a dependency, and replacing one in a test."""

from collections.abc import AsyncIterator
from typing import Annotated, Any

import fastapi
import pytest

from echomq import Context, Depends, EchoMQ, Task
from echomq.errors import InvalidArgumentsError, InvalidOptionError, InvalidTaskError
from echomq.tasks import BatchItem
from echomq.testing import AppUnderTest, memory_app

app = EchoMQ("valkey://nowhere.invalid:1")


class Session:
    """A class that cannot be serialized."""

    def __init__(self, name: str) -> None:
        self.name = name


async def get_session() -> AsyncIterator[Session]:
    yield Session("real")


def get_tenant() -> str:
    return "tenant"


@app.task
async def by_default(number: int, db: Session = Depends(get_session)) -> str:
    return f"{db.name} {number}"


@app.task
async def by_annotation(number: int, db: Annotated[Session, Depends(get_session)]) -> str:
    return f"{db.name} {number}"


@app.batch_task(max_wait=0)
async def batched(items: list[BatchItem[int, str]], db: Session = Depends(get_session)) -> None:
    for item in items:
        item.complete(f"{db.name} {item.value}")


def run(test: AppUnderTest, task: Task[..., str]) -> str:
    handle = task.enqueue(1)
    test.drain()
    return handle.result()


@pytest.mark.parametrize("task", [by_default, by_annotation, batched])
def test_override_lasts_until_the_end_of_its_block(task: Task[..., str]) -> None:
    def get_fake(ctx: Context) -> Session:
        return Session(ctx.queue)

    with memory_app(app) as test:
        assert run(test, task) == "real 1"
        test.dependency_overrides[get_session] = get_fake
        assert run(test, task) == "default 1"
    with memory_app(app) as test:
        assert run(test, task) == "real 1"


def test_override_must_be_callable() -> None:
    with memory_app(app) as test:
        test.dependency_overrides[get_session] = Session("fake")  # type: ignore[assignment]
        with pytest.raises(InvalidTaskError):
            run(test, by_default)


def test_caller_cannot_pass_a_dependency() -> None:
    with pytest.raises(InvalidArgumentsError) as raised:
        by_default.message(1, db=Session("mine"))
    assert raised.value.parameter == "db"


def test_direct_call_must_pass_a_dependency() -> None:
    @app.task
    def positional(number: int, tenant: str = Depends(get_tenant)) -> str:
        return f"{tenant} {number}"

    @app.task
    def keyword_only(*numbers: int, tenant: str = Depends(get_tenant)) -> str:
        return f"{tenant} {sum(numbers)}"

    assert positional(1, "acme") == positional(1, tenant="acme") == keyword_only(0, 1, tenant="acme") == "acme 1"
    with pytest.raises(TypeError, match="`tenant`"):
        positional(1)
    with pytest.raises(TypeError, match="`tenant`"):
        keyword_only(0, 1)


def test_depends_of_fastapi_is_rejected_at_definition() -> None:
    def as_default(db: Session = fastapi.Depends(get_session)) -> None: ...  # noqa: B008

    def as_annotation(db: Annotated[Session, fastapi.Depends(get_session)]) -> None: ...

    for function in (as_default, as_annotation):
        with pytest.raises(InvalidTaskError) as raised:
            app.task(name="foreign")(function)
        assert raised.value.parameter == "db"


def test_provider_must_be_callable() -> None:
    session: Any = Session("called")
    with pytest.raises(InvalidOptionError):
        Depends(session)
