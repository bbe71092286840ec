"""echomq. Tuning happens on the command line only."""

from echomq import EchoMQ
from peers.workload import DIGITS, FUNCTION, TASK, URL

LANES = 1000

app = EchoMQ(URL)
work = app.task(name="work", **({"executor": "process"} if TASK == "process" else {}))(FUNCTION)
send = work.enqueue


def send_many(payloads: list[str]) -> None:
    """Enqueue in bulk."""
    if TASK == "lanes":
        work.enqueue_many([work.options(lane=int(item[:DIGITS]) % LANES).message(item) for item in payloads])
    else:
        work.enqueue_many([(item,) for item in payloads])
