"""Settling against a queue that answers as it is told."""

import asyncio
import json
import logging
from collections.abc import Sequence
from typing import cast

import pytest

from echomq.client._async.jobs import AsyncJobs
from echomq.errors import (
    DisconnectedError,
    EchoMQError,
    OutcomeUnknownError,
    PayloadTooLargeError,
    ReadOnlyError,
    ServerError,
    WrongTypeError,
)
from echomq.protocol.ids import JobId
from echomq.protocol.records import Completed, Completion, Corrupt, Dead, Gone, Released, Scheduled, Stale, Token
from echomq.worker.acker import MAX_ACK_BATCH_BYTES, Acker, AckRecorder, AckVerdict, PendingAck
from echomq.worker.job import ActiveJobSet
from echomq.worker.options import WorkerOptions
from echomq.worker.outcome import BuryAction, ReleaseAction, RetryAction
from echomq.worker.runtime.log_config import JsonLogFormatter
from echomq.worker.stats import WorkerStats
from tests.support.fakes import FakeClock, FixedRandom
from tests.unit.worker.helpers import make_active_job, make_job_id, wait_until

Batch = list[Completed | Gone | Stale | Corrupt]


class Queue:
    """What settle sees of a queue. `troubles` are raised first, one for each call."""

    queue = "q"

    def __init__(self) -> None:
        self.batches: list[list[JobId]] = []
        self.reports: list[str] = []
        self.troubles: list[EchoMQError] = []
        self.damaged: dict[JobId, EchoMQError] = {}
        self.answer: type[Completed | Gone | Stale | Corrupt] = Completed
        self.fails_as: type[Scheduled | Dead | Stale] = Scheduled
        self.gate = asyncio.Event()
        self.gate.set()

    async def complete_many(self, items: Sequence[Completion]) -> Batch:
        self.batches.append([item.job_id for item in items])
        await self.gate.wait()
        if any(item.result == b"too large" for item in items):
            raise PayloadTooLargeError("result", 9, 1)
        self._trouble(*(item.job_id for item in items))
        return [self.answer(item.job_id) for item in items]

    async def retry(
        self, job: JobId, token: Token, *, delay_ms: int, max_attempts: int, error: str
    ) -> Scheduled | Dead | Stale:
        self.reports.append(f"retry {error}")
        self._trouble(job)
        return self.fails_as(job)

    async def bury(self, job: JobId, token: Token, *, error: str) -> Dead:
        self.reports.append(f"bury {error}")
        self._trouble(job)
        return Dead(job)

    async def release(self, job: JobId, token: Token, *, unbegun: bool) -> Released:
        self.reports.append("release")
        self._trouble(job)
        return Released(job)

    def _trouble(self, *jobs: JobId) -> None:
        if self.troubles:
            raise self.troubles.pop(0)
        for job in jobs:
            if job in self.damaged:
                raise self.damaged[job]


class Bench:
    def __init__(self, *, batch_window_ms: int = 0) -> None:
        self.queue = Queue()
        self.counts = WorkerStats()
        self.clock = FakeClock()
        self.holds = ActiveJobSet()
        self.is_last = False
        self.told: list[tuple[JobId, AckVerdict | None]] = []
        self.scheduled: list[int] = []
        ledger = AckRecorder(
            "q",
            self.holds,
            self.counts,
            on_acked=lambda ending, answer: self.told.append((ending.job.job_id, answer)),
            on_scheduled=lambda _, delay_ms: self.scheduled.append(delay_ms),
        )
        self.settle = Acker(
            cast("AsyncJobs", self.queue),
            ledger,
            WorkerOptions(batch_window=batch_window_ms / 1000),
            clock=self.clock,
            rng=FixedRandom(0.0),
            is_last=lambda: self.is_last,
            on_flushed=lambda: None,
        )

    def add(
        self, number: int, what: RetryAction | ReleaseAction | BuryAction | None = None, *, result: bytes | None = None
    ) -> PendingAck:
        held = make_active_job(number)
        self.holds.add([held])
        ending = PendingAck(held, Completion(held.job_id, held.token, result) if what is None else what)
        self.settle.add(ending)
        return ending

    async def end(self) -> None:
        self.settle.stop()
        assert await self.settle.join(timeout_ms=60_000)


FAILED = RetryAction(100, 3, "boom\nline two")


async def test_endings_of_one_turn_are_one_batch() -> None:
    bench = Bench()
    bench.settle.start()
    endings = [bench.add(n) for n in range(50)]
    await bench.end()
    assert bench.queue.batches == [[ending.job.job_id for ending in endings]]
    assert bench.counts.completed == 50
    assert len(bench.holds) == 0


async def test_endings_that_come_while_a_batch_is_on_its_way_are_the_next_batch() -> None:
    bench = Bench()
    bench.queue.gate.clear()
    bench.settle.start()
    bench.add(1)
    await wait_until(lambda: bool(bench.queue.batches))
    for n in range(2, 9):
        bench.add(n)
    assert bench.settle.pending_count == 8
    bench.queue.gate.set()
    await bench.end()
    assert [len(batch) for batch in bench.queue.batches] == [1, 7]


async def test_the_last_running_job_is_not_kept_waiting_for_company() -> None:
    bench = Bench(batch_window_ms=3_600_000)
    bench.settle.start()
    bench.add(1)
    bench.is_last = True
    bench.add(2)
    await wait_until(lambda: bench.counts.completed == 2)
    assert [len(batch) for batch in bench.queue.batches] == [2]
    await bench.end()


async def test_a_batch_is_bounded_in_jobs_and_in_bytes() -> None:
    bench = Bench()
    bench.settle.start()
    for n in range(2_500):
        bench.add(n)
    for n in range(2_500, 2_503):
        bench.add(n, result=b"x" * (MAX_ACK_BATCH_BYTES // 2 + 1))
    await bench.end()
    assert [len(batch) for batch in bench.queue.batches] == [1000, 1000, 501, 1, 1]


async def test_failures_and_hand_backs_go_beside_completions() -> None:
    bench = Bench()
    bench.settle.start()
    bench.add(1)
    bench.add(2, FAILED)
    bench.add(3, ReleaseAction())
    await bench.end()
    assert bench.queue.reports == ["retry boom\nline two", "release"]
    assert bench.scheduled == [100]
    assert (bench.counts.completed, bench.counts.retried, bench.counts.released) == (1, 1, 1)


@pytest.mark.parametrize(("answer", "count"), [(Stale, "stale"), (Gone, "stale"), (Corrupt, "broken")])
async def test_a_refused_ending_is_counted_logged_and_told(
    answer: type[Stale] | type[Gone] | type[Corrupt], count: str, caplog: pytest.LogCaptureFixture
) -> None:
    bench = Bench()
    bench.queue.answer = answer
    bench.settle.start()
    ending = bench.add(1)
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        await bench.end()
    assert getattr(bench.counts, count) == 1
    assert bench.counts.completed == 0
    assert bench.told == [(ending.job.job_id, answer(ending.job.job_id))]
    (record,) = caplog.records
    assert f"{ending.job.job_id} attempt 1" in record.getMessage()
    assert "queue q" in record.getMessage()


async def test_the_last_failure_is_dead_and_logged_in_one_line(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.queue.fails_as = Dead
    bench.settle.start()
    bench.add(1, FAILED)
    with caplog.at_level(logging.INFO, "echomq.worker"):
        await bench.end()
    assert bench.counts.dead == 1
    (record,) = caplog.records
    assert record.levelno == logging.ERROR
    assert "boom" in record.getMessage()
    assert "line two" not in record.getMessage()


async def test_what_was_not_sent_is_sent_again_and_counts_once() -> None:
    bench = Bench()
    bench.queue.troubles = [DisconnectedError("no link"), DisconnectedError("no link")]
    bench.settle.start()
    bench.add(1)
    await bench.end()
    assert len(bench.queue.batches) == 3
    assert (bench.counts.completed, bench.counts.errors) == (1, 2)


@pytest.mark.parametrize(("jobs", "others"), [(1, ""), (2, " and 1 more ending"), (3, " and 2 more endings")])
async def test_what_could_not_be_told_is_counted_in_words(
    caplog: pytest.LogCaptureFixture, jobs: int, others: str
) -> None:
    bench = Bench()
    bench.queue.troubles = [DisconnectedError("no link")]
    bench.settle.start()
    for number in range(1, jobs + 1):
        bench.add(number)
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        await bench.end()
    assert caplog.messages == [
        f"queue q: not told yet, and sent again: the ending of {make_active_job(1)!r}{others}: no link"
    ]


async def test_a_repeat_that_is_refused_after_a_lost_answer_is_unconfirmed(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.queue.answer = Gone
    bench.queue.troubles = [OutcomeUnknownError("complete_many of q", idempotent=True, reason="the link was lost")]
    bench.settle.start()
    bench.add(1)
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        await bench.end()
    assert (bench.counts.unconfirmed, bench.counts.stale) == (1, 0)
    assert "unconfirmed" in caplog.text


async def test_only_the_failed_part_of_a_batch_is_sent_again() -> None:
    bench = Bench()
    bench.settle.start()
    bench.queue.troubles = [DisconnectedError("no link")]  # meets the completions, which go first
    bench.add(1)
    bench.add(2, ReleaseAction())
    await bench.end()
    assert len(bench.queue.batches) == 2
    assert bench.queue.reports == ["release"]
    assert (bench.counts.completed, bench.counts.released) == (1, 1)


async def test_an_ending_is_given_up_when_its_lease_must_have_lapsed(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.settle.start()
    ending = bench.add(1)
    ending.job.deadline_ms = bench.clock.now_ms
    kept = bench.add(2)
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        await bench.end()
    assert bench.queue.batches == [[kept.job.job_id]]
    assert (bench.counts.lost, bench.counts.completed) == (1, 1)
    assert (ending.job.job_id, None) in bench.told
    assert str(ending.job.job_id) in caplog.text
    assert len(bench.holds) == 0


async def test_a_result_over_the_limit_fails_its_job_and_holds_up_nobody() -> None:
    bench = Bench()
    bench.settle.start()
    bench.add(1)
    bench.add(2, result=b"too large")
    bench.add(3)
    await bench.end()
    assert (bench.counts.completed, bench.counts.dead) == (2, 1)
    (report,) = bench.queue.reports
    assert report.startswith("bury the result has 9 bytes")


async def test_what_a_cancelled_settle_had_on_its_way_is_unsettled() -> None:
    bench = Bench()
    bench.queue.gate.clear()
    bench.settle.start()
    ending = bench.add(1)
    await wait_until(lambda: bool(bench.queue.batches))
    assert not await bench.settle.join(timeout_ms=1)
    assert bench.settle.unacknowledged == [ending.job]


DAMAGED = ServerError("ERR a key of it is damaged", operation="complete_many of q")
NO_ROW = WrongTypeError(f"WRONGTYPE the row of {make_job_id(7)} is not a hash", operation="retry of it")


async def test_one_damaged_job_holds_up_no_other_ending(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.queue.damaged = {make_job_id(7): DAMAGED}
    bench.settle.start()
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        for n in range(50):
            bench.add(n)
        await wait_until(lambda: bench.counts.completed == 49 and bench.settle.pending_count == 1)
        assert [len(batch) for batch in bench.queue.batches[:3]] == [50, 25, 25]
        assert len({*map(tuple, bench.queue.batches)}) <= 13  # halving finds one of fifty in six steps of two
        bench.add(50)
        await wait_until(lambda: bench.counts.completed == 50)
    assert all(f"{make_job_id(7)} attempt 1 is refused" in record.getMessage() for record in caplog.records)
    assert all(make_job_id(7) not in batch for batch in bench.queue.batches if make_job_id(50) in batch)
    bench.queue.damaged = {}
    await bench.end()
    assert bench.counts.completed == 51


async def test_endings_that_are_all_refused_are_told_again_alone_until_the_damage_is_mended() -> None:
    bench = Bench()
    bench.queue.damaged = {make_job_id(n): DAMAGED for n in range(3)}
    bench.settle.start()
    for n in range(2):
        bench.add(n)
    bench.add(2, FAILED)
    await wait_until(lambda: bench.counts.errors >= 8 and bench.settle.pending_count == 3)
    assert bench.counts.completed == 0
    bench.queue.damaged = {}
    await bench.end()
    assert (bench.counts.completed, bench.counts.retried) == (2, 1)
    assert bench.settle.pending_count == 0


async def test_what_the_server_refuses_for_its_own_reasons_waits_as_a_whole() -> None:
    bench = Bench()
    bench.queue.troubles = [ReadOnlyError("READONLY", operation="x"), ServerError("BUSY a script runs", operation="x")]
    bench.settle.start()
    for n in range(10):
        bench.add(n)
    await bench.end()
    assert [len(batch) for batch in bench.queue.batches] == [10, 10, 10]
    assert bench.counts.completed == 10


@pytest.mark.parametrize("what", [None, FAILED, ReleaseAction()])
async def test_a_broken_row_is_counted_and_logged_with_what_to_do_and_not_tried_again(
    what: RetryAction | ReleaseAction | None, caplog: pytest.LogCaptureFixture
) -> None:
    bench = Bench()
    bench.queue.answer = Corrupt
    bench.queue.damaged = {} if what is None else {make_job_id(7): NO_ROW}
    bench.settle.start()
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        bench.add(7, what)
        await bench.end()
    assert len(bench.queue.batches) + len(bench.queue.reports) == 1
    assert (bench.counts.corrupt, bench.counts.completed, bench.counts.errors) == (1, 0, 0)
    assert bench.told == [(make_job_id(7), Corrupt(make_job_id(7)))]
    (record,) = caplog.records
    assert record.levelno == logging.ERROR
    assert str(make_job_id(7)) in record.getMessage()
    assert "`remove`" in record.getMessage()
    assert len(bench.holds) == 0


async def test_a_cancelled_settle_leaves_only_what_was_not_noted_unsettled() -> None:
    bench = Bench()
    bench.queue.damaged = {make_job_id(7): DAMAGED}
    bench.settle.start()
    for n in range(6, 9):
        bench.add(n)
    await wait_until(lambda: bench.counts.completed == 2)
    bench.settle.stop()
    assert not await bench.settle.join(timeout_ms=1)
    assert [held.job_id for held in bench.settle.unacknowledged] == [make_job_id(7)]


async def test_the_traceback_of_the_last_attempt_is_logged_with_the_death_and_of_no_other(
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = Bench()
    error, trace = "ValueError: no", '  File "shop.py", line 7, in greet\n    raise ValueError("no")'
    with caplog.at_level(logging.INFO, "echomq.worker"):
        bench.settle.start()
        bench.add(1, RetryAction(5, 3, f"{error}\n{trace}"))
        bench.add(2, BuryAction(f"{error}\n{trace}"))
        await bench.end()
    retried, dead = sorted(caplog.records, key=lambda record: record.levelno)
    assert (retried.levelname, retried.exc_text) == ("WARNING", None)
    assert (dead.levelname, dead.exc_text, dead.getMessage().endswith(f": {error}")) == ("ERROR", trace, True)
    assert logging.Formatter().format(dead).endswith(f": {error}\n{trace}")
    fields = json.loads(JsonLogFormatter().format(dead))
    assert (fields["error"], fields["message"]) == (trace, dead.getMessage())


@pytest.mark.parametrize(
    ("error", "line", "level"),
    [
        ("cancelled: not needed", "queue q: {job} was cancelled: not needed", logging.INFO),
        ("cancelled", "queue q: {job} was cancelled: no reason is given", logging.INFO),
        ("expired: it was to begin", "queue q: {job} expired and never began: it was to begin", logging.WARNING),
        (
            "ValueError: cancelled: x",
            "queue q: {job} attempt 1 failed and is dead, whatever attempts are left: ValueError: cancelled: x",
            logging.ERROR,
        ),
    ],
)
async def test_a_job_that_did_not_fail_is_not_told_as_one_that_did(
    error: str, line: str, level: int, caplog: pytest.LogCaptureFixture
) -> None:
    bench = Bench()
    with caplog.at_level(logging.INFO, "echomq.worker"):
        bench.settle.start()
        ending = bench.add(1, BuryAction(error))
        await bench.end()
    assert (caplog.messages[-1], caplog.records[-1].levelno) == (line.format(job=ending.job.job_id), level)
