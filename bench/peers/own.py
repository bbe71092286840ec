"""echomq. Tuning happens on the command line only."""

from echomq import Backoff, EchoMQ
from peers.workload import BACKOFF_S, DIGITS, FUNCTION, LANES, QUEUE_NAMES, RAISES, TASK, URL

app = EchoMQ(URL)
options = {"executor": "process"} if TASK == "process" else {}
if RAISES:
    options["backoff"] = Backoff(initial=BACKOFF_S, maximum=BACKOFF_S)
work = app.task(name="work", **options)(FUNCTION)
send = work.enqueue
senders = [app.task(name=name, queue=name)(FUNCTION).enqueue for name in QUEUE_NAMES[1:]] + [send]
if LANES:
    senders = [work.options(lane=lane).enqueue for lane in range(LANES)]


def send_many(payloads: list[str]) -> None:
    """Enqueue in bulk."""
    if LANES:
        work.enqueue_many([work.options(lane=int(item[:DIGITS]) % LANES).message(item) for item in payloads])
    else:
        work.enqueue_many([(item,) for item in payloads])
