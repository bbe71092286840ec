"""cauli."""

from cauli import Cauli

from peers.workload import FUNCTION, URL

app = Cauli(redis_url=URL)
work = app.task(name="work")(FUNCTION)
send = work.delay


def send_many(payloads: list[str]) -> None:
    """Enqueue in bulk."""
    app.enqueue_many([(work, (item,)) for item in payloads])
