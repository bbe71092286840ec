"""Test helpers with jobs on queues that their tasks do not declare."""

import pytest

from echomq import Context, EchoMQ
from echomq.testing import memory_app


@pytest.mark.parametrize("namespace", [None, "staging"])
def test_drain_follows_jobs_to_other_queues(namespace: str | None) -> None:
    app, queues = EchoMQ(namespace=namespace), []

    @app.task
    def hop(ctx: Context, remaining: int) -> None:
        queues.append(ctx.queue)
        if remaining:
            hop.options(queue=f"hop-{remaining}", delay=remaining % 2).enqueue(remaining - 1)

    with memory_app(app) as test:
        hop.options(queue="urgent").enqueue(2)
        test.drain("default")
        assert queues == []
        test.drain()
        assert queues == ["urgent", "hop-2"]
        test.run_for(1)
        assert queues == ["urgent", "hop-2", "hop-1"]


def test_job_of_another_service_can_be_asserted_and_is_not_drained() -> None:
    with memory_app() as test:
        remote = test.app.task_by_name("mail.send", queue="mail")
        remote.enqueue(42, subject="Welcome")

        assert len(test.drain()) == 0
        test.assert_enqueued_once(test.app.task_by_name("mail.send", queue="mail"), 42, subject="Welcome")
        test.assert_not_enqueued(remote, 43, subject="Welcome")
        test.assert_not_enqueued(test.app.task_by_name("mail.other", queue="mail"))


def test_job_enqueued_by_name_is_a_job_of_the_registered_task() -> None:
    with memory_app() as test:

        @test.app.task(queue="math")
        def double(number: int) -> int:
            return 2 * number

        job = test.app.task_by_name(double.name, queue="urgent").enqueue(21)

        test.assert_enqueued_once(double, number=21)
        test.drain()
        assert job.result() == 42


def test_assertions_match_the_queue_only_if_it_is_given() -> None:
    with memory_app() as test:

        @test.app.task
        def send(user_id: int) -> None: ...

        send.options(queue="urgent", lane=7).enqueue(1)

        assert test.assert_enqueued_once(send, 1).queue == "urgent"
        test.assert_enqueued_once(send.options(queue="urgent", lane=7), 1)
        assert [len(test.enqueued(task)) for task in (None, send, send.options(queue="default"))] == [1, 1, 0]
        with pytest.raises(AssertionError, match="on queue urgent"):
            test.assert_enqueued(send.options(queue="default"))
        with pytest.raises(AssertionError):
            test.assert_not_enqueued(send)
