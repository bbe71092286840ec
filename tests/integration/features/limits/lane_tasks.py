"""Process tasks that start a job."""

from echomq import EchoMQ
from echomq.engine.session.results import diagnostics

app = EchoMQ("valkey://nowhere.invalid:1")


@app.task(name="parent", executor="process")
def parent(url: str, queue: str) -> None:
    with EchoMQ(url) as producer:
        producer.task_by_name("child", queue=queue).enqueue()


@app.task(name="waiting_parent", executor="process")
def waiting_parent(url: str, queue: str) -> None:
    diagnostics.DEADLOCK_CHECK_INTERVAL_S = 0.05  # type: ignore[misc]
    with EchoMQ(url) as producer:
        producer.task_by_name("thread_child", queue=queue).enqueue().result()


@app.task(name="thread_child")
def thread_child() -> None: ...
