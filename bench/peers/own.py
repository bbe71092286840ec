"""echomq."""

from echomq import EchoMQ
from peers.workload import DIGITS, EXECUTOR, FUNCTION, LANES, URL

app = EchoMQ(URL, task_defaults={"executor": EXECUTOR} if EXECUTOR else {})
work = app.task(name="work")(FUNCTION)
send = work.enqueue
if LANES:
    senders = [work.options(lane=lane).enqueue for lane in range(LANES)]


def send_many(payloads: list[str]) -> None:
    """Enqueue in bulk."""
    if LANES:
        work.enqueue_many([work.options(lane=int(item[:DIGITS]) % LANES).message(item) for item in payloads])
    else:
        work.enqueue_many([(item,) for item in payloads])
