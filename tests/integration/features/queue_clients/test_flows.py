"""Flows through the low-level client, across queues and shards."""

import pytest

from echomq import EchoMQ
from echomq.errors import InvalidOptionError
from echomq.protocol import Children, Claimed, Duplicate, Enqueued, FlowJob, StoredState
from tests.support.servers import RealServer


def test_flow_across_queues_can_be_added_again(server: RealServer) -> None:
    with EchoMQ(server.url, namespace="flows") as app:
        books, pages = app.jobs("books"), app.jobs("pages")
        book, first, second = books._minter.mint_many(3)
        flow = FlowJob(b"book", [FlowJob(b"page", queue="pages", job_id=page) for page in (first, second)], job_id=book)
        assert books.enqueue_flow(flow) == [Enqueued(book), Enqueued(first), Enqueued(second)]
        page = pages.consumer.claim(lease_ms=60_000)
        assert isinstance(page, Claimed)
        assert books.enqueue_flow(flow) == [Duplicate(book), Duplicate(first), Duplicate(second)]
        assert pages.get_state(first) is StoredState.ACTIVE
        assert books.get_children(book) == Children(is_waiting=True, remaining=2, results={}, errors={})


@pytest.mark.parametrize("problem", ["repeated id", "too large", "invalid limit"])
def test_invalid_flow_writes_nothing(server: RealServer, problem: str) -> None:
    with EchoMQ(server.url, namespace="flows") as app:
        jobs = app.jobs("rejected")
        root = jobs.mint()
        children = {
            "repeated id": [FlowJob(b"x", job_id=root)],
            "too large": [FlowJob(b"x")] * 1000,
            "invalid limit": [FlowJob(b"x", queue="other", max_attempts=0)],
        }
        with pytest.raises(InvalidOptionError):
            jobs.enqueue_flow(FlowJob(b"root", children[problem], job_id=root))
        assert jobs.get_state(root) is StoredState.ABSENT
