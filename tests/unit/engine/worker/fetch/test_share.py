"""What a worker reports about the time that its lanes have used."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from echomq.engine.worker.attempt.state import Phase
from echomq.engine.worker.fetch import share
from echomq.engine.worker.fetch.share import ShareMeter
from echomq.errors import EchoMQError
from echomq.protocol import Paused
from echomq.protocol.claim.records import TimeReport


def make_job(lane: str | None, seconds: float) -> Mock:
    job = Mock(lane=lane, worker_time=seconds, has_started=seconds > 0, finished_at=None, request=None)
    job.members = [job]
    return job


def test_corrections_are_summed_by_lane_and_collected_once() -> None:
    meter = ShareMeter(Mock(), ())
    jobs = [make_job("a", 0.3), make_job("a", 0.05), make_job(None, 0), make_job("exact", 0.1)]
    meter.charged.update(dict.fromkeys(jobs, 100))
    for job in [*jobs, *jobs, make_job("free", 9)]:
        meter.record_end(job)
    assert meter.collect() == [TimeReport("a", 150, 50), TimeReport(None, -99, 0)]
    assert meter.collect() == []


def test_kept_charge_is_not_refunded() -> None:
    meter, job = ShareMeter(Mock(), ()), make_job("a", 0)
    meter.charged[job] = 10
    meter.keep_charges([job])
    meter.record_end(job)
    assert meter.collect() == []


def test_long_job_is_reported_while_it_runs() -> None:
    job, free = make_job("a", 7), make_job("b", 60)
    meter = ShareMeter(Mock(), [job, free])
    meter.charged[job] = 5000
    assert meter.collect() == [TimeReport("a", 2000, 7000)]
    for each in (job, free):
        each.worker_time += 1
        meter.record_end(each)
    assert [report.correction_ms for report in meter.collect()] == [1000, 1000]


@pytest.mark.parametrize(("per_lane", "run_ms"), [(True, 1), (False, 800)])
def test_batch_of_one_lane_pays_in_full_but_not_in_advance(per_lane: bool, run_ms: int) -> None:
    ended, running = make_job("a", 0.8), make_job("b", 0.8)
    ended.request = running.request = Mock(definition=Mock(batch=Mock(per_lane=per_lane)))
    meter = ShareMeter(Mock(), [running])
    meter.charged.update({ended: 100, running: 100})
    meter.record_end(ended)
    assert meter.collect() == [TimeReport("a", 700, run_ms), TimeReport("b", 700, run_ms)]


async def test_worker_that_does_not_fetch_reports_also_jobs_that_lost_their_lease(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(share, "REPORT_INTERVAL_MS", 1)
    monkeypatch.setattr(share, "MAX_UNREPORTED_MS", 0)
    sent, running, lost = asyncio.Event(), make_job("a", 7), make_job("b", 2)
    lost.phase = Phase.FINISHED
    run = AsyncMock(side_effect=lambda *_, **__: sent.set())
    meter = ShareMeter(Mock(run=run), [running])
    meter.record_claim([running, lost], [1000, 1000])
    await asyncio.wait_for(sent.wait(), 30)
    await meter.close(timeout_ms=30_000)
    assert [call.kwargs["reports"] for call in run.mock_calls] == [
        [TimeReport("b", 1000, 2000), TimeReport("a", 6000, 7000)]
    ]


@pytest.mark.parametrize(("reply", "is_kept"), [(Paused(), True), (EchoMQError("lost"), False)])
async def test_report_is_only_repeated_if_it_was_certainly_ignored(reply: object, is_kept: bool) -> None:
    meter = ShareMeter(Mock(run=AsyncMock(side_effect=[reply])), ())
    meter.restore([TimeReport("a", 5)])
    await meter.close(timeout_ms=30_000)
    assert bool(meter.collect()) is is_kept
