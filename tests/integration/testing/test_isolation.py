"""While one application is under test, other applications cannot reach their real servers."""

import asyncio
from collections.abc import Iterator

import pytest

from echomq import EchoMQ, Worker
from echomq.app import state_of
from echomq.errors import ValidationError
from echomq.tasks import Task
from echomq.testing import memory_app, private_server, server_app
from echomq.testing.server.private import PrivateServer
from tests.support.servers import RealServer

QUEUE = "isolation"


@pytest.fixture
def production_app(real_server: RealServer) -> Iterator[EchoMQ]:
    """An application connected to a server that tests must not touch."""
    with EchoMQ(real_server.url) as app:
        jobs = app.jobs(QUEUE)
        yield app
        jobs.pause()
        jobs.obliterate(force=True)


@pytest.fixture
def send_mail(production_app: EchoMQ) -> Task[[int], None]:
    @production_app.task(queue=QUEUE)
    def send_mail(user_id: int) -> None: ...

    return send_mail


@pytest.fixture(scope="module")
def private() -> Iterator[PrivateServer]:
    with private_server() as server:
        yield server


def test_other_application_cannot_enqueue(production_app: EchoMQ, send_mail: Task[[int], None]) -> None:
    async def check_async() -> None:
        await send_mail.aenqueue(1)
        with memory_app(), pytest.raises(ValidationError, match="the application under test"):
            await send_mail.aenqueue(2)

    send_mail.enqueue(1)
    with memory_app():
        for call in (lambda: send_mail.enqueue(2), lambda: send_mail.enqueue_many([(3,), (4,)])):
            with pytest.raises(ValidationError, match="echomq_application"):
                call()
        with pytest.raises(ValidationError, match="the application under test"):
            state_of(production_app).session.create_sync_connector()
    asyncio.run(check_async())
    assert production_app.jobs(QUEUE).counts()["pending"] == 2, "only the calls outside memory_app() succeed"


def test_other_application_cannot_connect() -> None:
    async def check_async() -> None:
        with pytest.raises(ValidationError, match="the application under test"):
            async with EchoMQ("unix:///nowhere/at/all.sock"):
                pass

    with memory_app():
        with pytest.raises(ValidationError, match="the application under test"), EchoMQ("unix:///nowhere/at/all.sock"):
            pass
        asyncio.run(check_async())


def test_other_application_can_be_closed(real_server: RealServer) -> None:
    app = EchoMQ(real_server.url).open()
    app.jobs(QUEUE).mint()
    with memory_app():
        app.close()


def test_guard_lasts_until_outermost_scope_exits(send_mail: Task[[int], None]) -> None:
    with memory_app():
        with memory_app():
            pass
        with pytest.raises(ValidationError, match="the application under test"):
            send_mail.enqueue(1)


def test_two_applications_can_be_under_test(production_app: EchoMQ, send_mail: Task[[int], None]) -> None:
    with memory_app() as one, memory_app(production_app) as other:
        one.app.jobs(QUEUE).enqueue(b"")
        send_mail.enqueue(1)
        other.assert_enqueued_once(send_mail, 1)
        assert len(one.enqueued(queue=QUEUE)) == 1


def test_memory_app_and_server_app_can_be_combined(real_server: RealServer, production_app: EchoMQ) -> None:
    with memory_app(), server_app(real_server.url, production_app) as test:
        assert test.app.jobs(QUEUE).counts()["pending"] == 0
        with EchoMQ(real_server.url) as other_app:
            assert other_app.jobs(QUEUE).counts()["pending"] == 0


@pytest.mark.slow
async def test_any_application_can_use_the_private_server(private: PrivateServer) -> None:
    with server_app(private.url) as test:

        @test.app.task(queue=QUEUE)
        def double(number: int) -> int:
            return 2 * number

        async with EchoMQ(private.url) as other_app:
            assert (await other_app.ajobs(QUEUE).counts())["pending"] == 0
            async with Worker(test.app, QUEUE):
                assert await (await double.aenqueue(2)).aresult(timeout=20) == 4
    with memory_app(), EchoMQ(private.url) as other_app:
        assert other_app.jobs(QUEUE).counts()["pending"] == 0


def test_helpers_reject_task_of_another_application(send_mail: Task[[int], None]) -> None:
    with memory_app() as test:

        @test.app.task(queue=QUEUE, name="send_mail")
        def same_name(user_id: int) -> None: ...

        same_name.enqueue(1)
        test.assert_enqueued(same_name.options(lane="a").options(lane=None), 1)
        for helper in (test.enqueued, test.assert_enqueued, test.assert_not_enqueued):
            with pytest.raises(ValidationError, match=r"send_mail .* `echomq_application`"):
                helper(send_mail)
