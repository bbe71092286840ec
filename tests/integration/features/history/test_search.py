"""The search for a job whose queue is not known."""

from unittest import mock

from echomq import EchoMQ
from echomq.connector.sync.connector import SyncConnector
from tests.support.servers import RealServer


def test_all_queues_are_asked_in_the_same_round_trips(server: RealServer, queue: str) -> None:
    deliver, counts = SyncConnector._deliver, []
    with EchoMQ(server.url, namespace=queue) as app:
        queues = [f"q{number:02}" for number in range(20)]
        job_id = app.task_by_name("bill", queue=queues[-1]).enqueue().job_id
        for searched in (queues, queues, queues[-1:]):  # The first search reads the shard counts.
            with mock.patch.object(SyncConnector, "_deliver", autospec=True, side_effect=deliver) as sent:
                assert app.history().get(job_id, queues=searched) is not None
                assert app.history().get("JOB0HZZZZZZZZZ", queues=searched) is None
            counts.append(sent.call_count)
    assert counts[1] == counts[2] > 0
