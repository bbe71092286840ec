"""List the records that a filter selects."""

from typing import Any

from echomq import EchoMQ, JobFilter, JobRecord


def find_jobs(app: EchoMQ, job_filter: JobFilter | str, **options: Any) -> list[JobRecord]:
    return [job.record for batch in app.inspector().scan(job_filter, **options) for job in batch.jobs]


async def afind_jobs(app: EchoMQ, job_filter: JobFilter | str) -> list[JobRecord]:
    return [job.record async for batch in app.ainspector().scan(job_filter) for job in batch.jobs]
