"""RQ. Tuned, it keeps no finished jobs."""

from redis import Redis
from rq import Queue

from peers.workload import FUNCTION, IS_TUNED, URL

OPTIONS = {"result_ttl": 0} if IS_TUNED else {}

queue = Queue(connection=Redis.from_url(URL))


def send(payload: str) -> None:
    """Enqueue one job."""
    queue.enqueue(FUNCTION, payload, **OPTIONS)


def send_many(payloads: list[str]) -> None:
    """Enqueue in bulk."""
    queue.enqueue_many([Queue.prepare_data(FUNCTION, (item,), **OPTIONS) for item in payloads])
