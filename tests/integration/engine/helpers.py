"""Sample tasks, and helpers that stand in for a worker."""

from echomq import EchoMQ
from echomq.protocol import Claimed, Completion, Taken
from echomq.protocol.ack.calls import complete_recorded
from echomq.protocol.ack.records import Retention
from echomq.tasks import Task

LEASE_MS = 60_000
RETENTION = Retention(receipt_ttl_ms=600_000, max_jobs=1, max_bytes=1, max_age_ms=1)


def define_double(app: EchoMQ, queue: str) -> Task[..., int]:
    @app.task(name="double", queue=queue)
    def double(number: int) -> int:
        return 2 * number

    return double


def define_no_result(app: EchoMQ, queue: str) -> Task[..., None]:
    @app.task(name="no_result", queue=queue)
    def no_result(number: int) -> None: ...

    return no_result


def claim_one(app: EchoMQ, queue: str) -> Claimed:
    taken = app.jobs(queue).consumer.take(lease_ms=LEASE_MS, size=1)
    assert isinstance(taken, Taken)
    return taken.jobs[0]


def run_ready_jobs(app: EchoMQ, queue: str) -> int:
    """Run and complete all pending jobs, and return their number."""
    jobs = app.jobs(queue)
    done = 0
    while isinstance(taken := jobs.consumer.take(lease_ms=LEASE_MS, size=1000), Taken) and taken.jobs:
        for job in taken.jobs:
            request = app.registry.decode(job.payload)
            args, kwargs = request.to_call_args({})
            value = request.definition.function(*args, **kwargs)
            result = request.definition.schema.results.encode(value)
            completion = Completion(job.job_id, job.token, result, request.definition.result_ttl_ms)
            jobs._router.run_on_only_shard(complete_recorded, [completion], b"", RETENTION)
        done += len(taken.jobs)
    return done
