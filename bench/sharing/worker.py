"""A worker process whose jobs sleep, and print when they ran.

python bench/sharing/worker.py URL [--round-robin]
"""

import os
import sys
import threading
import time

from echomq import EchoMQ, Task, Worker, WorkerOptions
from echomq.protocol import Claimed

SLOTS = WorkerOptions().concurrency


def run_job(tenant: str, seconds: float) -> None:
    """Occupy a slot, and record the period."""
    start = time.monotonic()
    time.sleep(seconds)
    os.write(1, f"{tenant} {start} {time.monotonic()}\n".encode())


def define_task(app: EchoMQ) -> Task[[str, float], None]:
    """Register the task that does the work."""

    @app.task(name="work", executor="thread")
    def work(tenant: str, seconds: float) -> None:
        run_job(tenant, seconds)

    return work


def define_fan_out(app: EchoMQ, work: Task[[str, float], None]) -> Task[[str, float, int], None]:
    """Register a task that enqueues jobs without naming their lane."""

    @app.task(name="fan_out", executor="thread")
    def fan_out(tenant: str, seconds: float, count: int) -> None:
        work.enqueue_many([(tenant, seconds)] * count)

    return fan_out


def serve_round_robin(app: EchoMQ) -> None:
    """Fill one slot with the protocol's own claim, which rotates the ring."""
    while True:
        job = app.lanes("default").claim(lease_ms=60_000)
        if isinstance(job, Claimed):
            tenant, seconds = (job.payload or b"").decode().split()
            run_job(tenant, float(seconds))
            app.jobs("default").consumer.complete(job.job_id, job.token)
        else:
            time.sleep(0.02)


def main() -> None:
    """Run until killed."""
    app = EchoMQ(sys.argv[1])
    if "--round-robin" in sys.argv:
        for _ in range(SLOTS - 1):
            threading.Thread(target=serve_round_robin, args=(app,)).start()
        serve_round_robin(app)
    else:
        define_fan_out(app, define_task(app))
        Worker(app).run()


if __name__ == "__main__":
    main()
