"""A process task that starts a job."""

from echomq import EchoMQ

app = EchoMQ("valkey://nowhere.invalid:1")


@app.task(name="parent", executor="process")
def parent(url: str, queue: str) -> None:
    with EchoMQ(url) as producer:
        producer.task_by_name("child", queue=queue).enqueue()
