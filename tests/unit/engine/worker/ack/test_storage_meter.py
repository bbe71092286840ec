"""How stored results are grouped for the index."""

from echomq.engine.worker.ack.history import StorageMeter
from echomq.engine.worker.job import ActiveJob
from echomq.protocol import Completion
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token


def test_large_results_of_one_batch_share_calls() -> None:
    jobs = [ActiveJob(JobId.from_snowflake(number), Token(1), None, None, task_name="report") for number in range(9)]
    for job in jobs:
        job.action = Completion(job.job_id, job.token, bytes(200_000), 600_000)
    meter = StorageMeter(lambda: None, lambda: None)
    meter.record_completed(QueueKeys("q"), jobs)
    names = [call.args[-1] for call in meter.take_index_calls()]
    assert names == [b" ".join(job.job_id.encode() for job in jobs[start : start + 3]) for start in (0, 3, 6)]
