"""Tasks whose results are awaited, and who works them off."""

from echomq import EchoMQ
from echomq.protocol.records import Claimed, Taken
from echomq.tasks import Task

LEASE_MS = 60_000


def define_double(app: EchoMQ, queue: str) -> Task[..., int]:
    @app.task(queue=queue)
    def double(number: int) -> int:
        return 2 * number

    return double


def define_no_result(app: EchoMQ, queue: str) -> Task[..., None]:
    @app.task(queue=queue)
    def forget(number: int) -> None: ...

    return forget


def claim_one(app: EchoMQ, queue: str) -> Claimed:
    taken = app.jobs_sync(queue).take(lease_ms=LEASE_MS, size=1)
    assert isinstance(taken, Taken)
    return taken.jobs[0]


def run_ready_jobs(app: EchoMQ, queue: str) -> int:
    """Run all jobs that are ready, as a worker would; return how many."""
    jobs = app.jobs_sync(queue)
    done = 0
    while isinstance(taken := jobs.take(lease_ms=LEASE_MS, size=1000), Taken) and taken.jobs:
        for one in taken.jobs:
            request = app.registry.decode(one.payload)
            args, kwargs = request.to_call_args({})
            value = request.definition.function(*args, **kwargs)
            result = request.definition.schema.results.encode(value)
            jobs.complete(one.job_id, one.token, result=result, result_ttl_ms=request.definition.result_ttl_ms)
        done += len(taken.jobs)
    return done
