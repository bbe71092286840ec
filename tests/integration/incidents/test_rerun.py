"""Running completed jobs again."""

from typing import Any

import pytest

from echomq import EchoMQ, Limit, Worker
from echomq.testing import memory_app
from echomq.workflows import chain
from tests.support.cli import cli
from tests.support.topologies import wait_until


def echo(text: str) -> str:
    return text


@pytest.mark.parametrize("options", [{}, {"encoding": "msgpack", "compression": "zlib"}])
def test_copy_keeps_the_call_and_is_made_once(options: dict[str, Any]) -> None:
    with memory_app() as test:
        task, bulk, text = test.app.task(**options)(echo), test.app.bulk(), "a" * 2_000
        original = task.options(lane="acme", tags=["t"], headers={"h": "v"}, expires_in=5).enqueue(text)
        test.drain()
        test.clock.advance(60)

        assert bulk.rerun("queue:default max_age:30s").selected == 0
        assert bulk.rerun("queue:default min_age:30s").changed == 1
        assert bulk.rerun([original.job_id]).skipped == {"copied": 1}
        test.drain()

        (copy,) = [job.record for job in test.app.inspector().jobs("tag:t tag:rerun state:completed").jobs]
        assert (copy.lane, copy.headers["h"], copy.arguments) == ("acme", "v", {"text": text})
        assert bulk.rerun("queue:default").skipped == {"rerun": 2}
        assert bulk.rerun("queue:default", force=True).changed == 1
        assert bulk.rerun([original.job_id], force=True).skipped == {"copied": 1}
        test.drain()
        assert bulk.rerun([original.job_id], force=True).changed == 1


def test_copy_keeps_the_priority_of_its_call() -> None:
    with memory_app() as test:
        task = test.app.task(priority=3)(echo)
        task.enqueue_many([("of the task",)])
        task.options(priority=-2).enqueue("of the call")
        task.options(priority=0).enqueue("none")
        test.drain()

        test.app.bulk().rerun("queue:default")
        copies = [job.record for job in test.app.inspector().jobs("tag:rerun state:pending").jobs]
        assert {(copy.arguments or {})["text"]: copy.priority for copy in copies} == {
            "of the task": 3,
            "of the call": -2,
            "none": 0,
        }


def test_overlapping_actions_make_one_copy() -> None:
    with memory_app() as test:

        def overtake(_progress: object) -> bool:
            assert test.app.bulk().rerun("queue:default").changed == 1
            test.drain()
            return True

        test.app.task(echo).enqueue("a")
        test.drain()
        assert test.app.bulk().rerun("queue:default", confirm=overtake).skipped == {"copied": 1}


def test_reports_what_it_cannot_run(app: EchoMQ) -> None:
    options: dict[str, Any] = {
        "secret": {"history": "metadata"},
        "ordered": {"limit": Limit(ordered=True)},
        "unique": {"unique": True},
    }
    tasks, node = [app.task(name=name, **each)(echo) for name, each in options.items()], app.task(name="node")(echo)
    with Worker(app):
        for task in tasks:
            task.enqueue("a").result(60)
        chain(node.node("a")).enqueue().result(60)
        wait_until(lambda: app.inspector().count("state:completed") == 4)

        assert app.bulk().rerun("queue:mail").skipped == {"no_payload": 1, "needs_task": 2, "workflow": 1}
        assert "1 job of secret" in cli("job rerun mail text=a --dry-run").stderr
        assert "2 unique or limited" in cli("job rerun mail --dry-run").stdout
    assert "2 of a task that no running worker has" in cli("job rerun mail --dry-run").stdout
