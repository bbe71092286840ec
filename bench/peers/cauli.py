"""cauli. Tuned, it stores no results."""

from cauli import Cauli

from peers.workload import FUNCTION, IS_TUNED, QUEUE_NAMES, TASK, URL

app = Cauli(redis_url=URL)
work = app.task(name="work", kind="cpu" if TASK == "process" else None, store_result=not IS_TUNED)(FUNCTION)
send = work.delay
senders = [app.task(name=name, queue=name)(FUNCTION).delay for name in QUEUE_NAMES[1:]] + [send]


def send_many(payloads: list[str]) -> None:
    """Enqueue in bulk."""
    app.enqueue_many([(work, (item,)) for item in payloads])
