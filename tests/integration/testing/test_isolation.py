"""While a test has replaced one application, the others of the process do not reach their servers."""

import asyncio
from collections.abc import Iterator

import pytest

from echomq import EchoMQ, Worker
from echomq.errors import NotUnderTestError
from echomq.tasks import Task
from echomq.testing import PrivateServer, memory_app, private_server, server_app
from tests.support.servers import RealServer

QUEUE = "bystanders"


@pytest.fixture
def program(real_server: RealServer) -> Iterator[EchoMQ]:
    """The program's own application, which is connected to a server that is no test's."""
    with EchoMQ(real_server.url) as app:
        jobs = app.jobs_sync(QUEUE)
        yield app
        jobs.pause()
        jobs.obliterate(force=True)


@pytest.fixture
def send_mail(program: EchoMQ) -> Task[[int], None]:
    @program.task(queue=QUEUE)
    def send_mail(user_id: int) -> None: ...

    return send_mail


@pytest.fixture(scope="module")
def private() -> Iterator[PrivateServer]:
    with private_server() as server:
        yield server


def test_an_application_that_is_not_replaced_enqueues_nothing(program: EchoMQ, send_mail: Task[[int], None]) -> None:
    async def in_asyncio() -> None:
        await send_mail.enqueue(1)
        with memory_app(), pytest.raises(NotUnderTestError):
            await send_mail.enqueue(2)

    send_mail.enqueue_sync(1)
    with memory_app():
        for call in (lambda: send_mail.enqueue_sync(2), lambda: send_mail.enqueue_many_sync([(3,), (4,)])):
            with pytest.raises(
                NotUnderTestError, match=r"override the fixture `echomq_application` so that it returns"
            ):
                call()
        with pytest.raises(NotUnderTestError):
            program.session.create_sync_connector()
    asyncio.run(in_asyncio())
    assert program.jobs_sync(QUEUE).counts()["pending"] == 2, "and after the block it enqueues again"


def test_an_application_that_is_not_replaced_does_not_connect() -> None:
    async def in_asyncio() -> None:
        with pytest.raises(NotUnderTestError):
            async with EchoMQ("unix:///nowhere/at/all.sock"):
                pass

    with memory_app():
        with pytest.raises(NotUnderTestError), EchoMQ("unix:///nowhere/at/all.sock"):
            pass
        asyncio.run(in_asyncio())


def test_it_can_be_closed_all_the_same(real_server: RealServer) -> None:
    app = EchoMQ(real_server.url).open_sync()
    app.jobs_sync(QUEUE).mint()
    with memory_app():
        app.close()


def test_a_refused_application_stays_refused_until_the_last_block_ends(send_mail: Task[[int], None]) -> None:
    with memory_app():
        with memory_app():
            pass
        with pytest.raises(NotUnderTestError):
            send_mail.enqueue_sync(1)


def test_two_applications_in_one_test_are_replaced_both(program: EchoMQ, send_mail: Task[[int], None]) -> None:
    with memory_app() as one, memory_app(program) as other:
        one.app.jobs_sync(QUEUE).enqueue(b"")
        send_mail.enqueue_sync(1)
        other.assert_enqueued_once(send_mail, 1)
        assert len(one.enqueued(queue=QUEUE)) == 1


def test_one_in_memory_and_one_on_a_server_that_the_test_names(real_server: RealServer, program: EchoMQ) -> None:
    with memory_app(), server_app(real_server.url, program) as test:
        assert test.app.jobs_sync(QUEUE).counts()["pending"] == 0
        with EchoMQ(real_server.url) as another_program:
            assert another_program.jobs_sync(QUEUE).counts()["pending"] == 0


async def test_other_applications_may_use_a_private_server_of_the_tests(private: PrivateServer) -> None:
    with server_app(private.url) as test:

        @test.app.task(queue=QUEUE)
        def double(number: int) -> int:
            return 2 * number

        async with EchoMQ(private.url) as another_program:
            assert (await another_program.jobs(QUEUE).counts())["pending"] == 0
            async with Worker(test.app, QUEUE):
                assert await (await double.enqueue(2)).result(timeout=20) == 4
    with memory_app(), EchoMQ(private.url) as another_program:
        assert another_program.jobs_sync(QUEUE).counts()["pending"] == 0


def test_what_is_asked_about_a_task_of_another_application_is_refused(send_mail: Task[[int], None]) -> None:
    with memory_app() as test:

        @test.app.task(queue=QUEUE, name="send_mail")
        def namesake(user_id: int) -> None: ...

        namesake.enqueue_sync(1)
        test.assert_enqueued(namesake.options(lane="a").options(lane=None), 1)
        for ask in (test.enqueued, test.assert_enqueued, test.assert_not_enqueued):
            with pytest.raises(
                NotUnderTestError, match=r"the task send_mail .* override the fixture `echomq_application`"
            ):
                ask(send_mail)
