"""streaQ. Tuned, it runs on uvloop, and neither logs nor keeps finished jobs."""

from streaq import Worker

from peers.workload import FUNCTION, IS_TUNED, URL

worker = Worker(URL, **({"concurrency": 100, "anyio_kwargs": {"use_uvloop": True}} if IS_TUNED else {}))
work = worker.task(name="work", **({"ttl": 0, "silent": True} if IS_TUNED else {}))(FUNCTION)
send = work.enqueue


async def send_many(payloads: list[str]) -> None:
    """Enqueue in bulk."""
    await worker.enqueue_many([work.enqueue(item) for item in payloads])


def connect() -> Worker:
    """Return the context manager that opens the connections."""
    return worker
