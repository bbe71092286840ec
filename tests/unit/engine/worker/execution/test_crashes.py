"""Tests for reporting the start of an attempt, and for running suspects alone."""

import asyncio
import os
import sys
from collections.abc import Iterator, Sequence
from subprocess import PIPE
from typing import Any

import pytest

from echomq import JobId
from echomq.engine.worker.attempt.lease import Lease
from echomq.engine.worker.attempt.outcome import DeferAction, ReleaseAction, RetryAction
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.execution import executor, isolation, prepare
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.job_table import JobTable, TableField, create_anonymous_file
from echomq.errors import DisconnectedError
from echomq.protocol import Completion
from echomq.protocol.records import Token
from tests.unit.engine.worker.execution import cpu_tasks
from tests.unit.engine.worker.execution.harness import ExecutorHarness, payload_for, stub_attempt_info
from tests.unit.engine.worker.helpers import ManualLoopTime, make_job_id, stub_call, wait_until


class Claims:
    """Starts provisional claims, and fakes `mark_started`. All but first claims have been through two crashes.

    Attributes:
        running: One event per running job. Setting it lets the job return.
        marked: The tokens of each call of `mark_started`.
        replies: Scripted replies for `mark_started`, used before the default of accepting all jobs.
    """

    def __init__(self, harness: ExecutorHarness) -> None:
        self.running: list[asyncio.Event] = []
        self.marked: list[list[Token]] = []
        self.replies: list[list[JobId] | Exception] = []
        self._harness = harness

        @harness.app.task
        async def block() -> None:
            self.running.append(asyncio.Event())
            await self.running[-1].wait()

        self.task = block

    def start(self, token: int = 3, payload: bytes | None = None) -> ActiveJob:
        lease = Lease(10**15, is_provisional=True)
        job = ActiveJob(make_job_id(), Token(token), payload or payload_for(self.task), None, "mail", lease)
        self._harness.executor.start(job)
        return job

    async def wait_for_running(self, count: int) -> None:
        await wait_until(lambda: len(self.running) == count)

    async def mark_started(self, jobs: Sequence[tuple[JobId, Token]], *, limits: object) -> list[JobId]:
        self.marked.append([token for _, token in jobs])
        reply = self.replies.pop(0) if self.replies else []
        if isinstance(reply, Exception):
            raise reply
        return reply


@pytest.fixture
def claims(harness: ExecutorHarness, monkeypatch: pytest.MonkeyPatch) -> Claims:
    claims = Claims(harness)
    stub_attempt_info(monkeypatch, crashes=2)
    stub_call(monkeypatch, "mark_started", claims.mark_started)
    monkeypatch.setattr(prepare, "_RETRY_DELAY_S", 0.0)
    monkeypatch.setattr(isolation, "_TURN_TIMEOUT_S", 6000.0)
    monkeypatch.setattr(executor, "_LATE_REPORT_INTERVAL_S", 600.0)
    return claims


class TestStartReport:
    @pytest.mark.parametrize("kind", ["coroutine", "thread"])
    @pytest.mark.parametrize(
        ("token", "options", "is_reported"),
        [(1, {}, False), (1, {"max_attempts": 1}, True), (2, {}, True)],
    )
    async def test_precedes_the_handler_unless_it_is_an_ordinary_first_claim(
        self, harness: ExecutorHarness, claims: Claims, kind: str, token: int, options: Any, is_reported: bool
    ) -> None:
        task = harness.task(kind, lambda _: len(claims.marked), **options)
        action = await harness.action_for(claims.start(token, payload_for(task)))
        assert isinstance(action, Completion)
        assert action.result == b"%d" % is_reported

    async def test_is_one_request_for_raw_jobs_that_start_together(
        self, harness: ExecutorHarness, claims: Claims
    ) -> None:
        harness.raw_handler = lambda _: None
        for job in [claims.start(1) for _ in range(9)]:
            await harness.action_for(job)
        assert sum(map(len, claims.marked)) == 9
        assert len(claims.marked) <= 2  # The first job of an idle executor starts ahead of the others.

    @pytest.mark.slow
    async def test_waits_for_a_task_process(self, harness: ExecutorHarness, claims: Claims) -> None:
        payload = payload_for(harness.register(cpu_tasks.pid).options(max_attempts=1))
        first, second = claims.start(1, payload), claims.start(1, payload)
        await wait_until(lambda: harness.executor.awaiting_process == {second})
        harness.executor.stop(second, Event.RELEASE)
        assert isinstance(await harness.action_for(first), Completion)
        assert claims.marked == [[1]]

    async def test_follows_once_for_long_jobs(self, claims: Claims, monkeypatch: pytest.MonkeyPatch) -> None:
        clock = ManualLoopTime(monkeypatch)
        claims.start(1)
        claims.start(1)
        await claims.wait_for_running(2)
        await clock.advance(600_001)
        assert not claims.marked
        await clock.advance(600_001)
        await wait_until(lambda: claims.marked == [[1, 1]])
        for _ in range(3):
            await clock.advance(600_001)
        assert claims.marked == [[1, 1]]

    @pytest.mark.parametrize(
        ("reply", "expected"), [([make_job_id()], ReleaseAction), (ZeroDivisionError(), RetryAction)]
    )
    async def test_failure_skips_the_job_and_ends_its_isolation(
        self, harness: ExecutorHarness, claims: Claims, reply: list[JobId] | Exception, expected: type
    ) -> None:
        claims.replies = [reply]
        assert isinstance(await harness.action_for(claims.start()), expected)
        assert not claims.running
        claims.start()
        await claims.wait_for_running(1)

    async def test_is_retried_after_connection_error(self, claims: Claims) -> None:
        claims.replies = [DisconnectedError("connection lost")]
        claims.start()
        await claims.wait_for_running(1)
        assert claims.marked == [[3], [3]]


class TestIsolation:
    async def test_suspects_are_marked_started_and_run_one_at_a_time(
        self, harness: ExecutorHarness, claims: Claims
    ) -> None:
        jobs = [claims.start(9) for _ in range(3)]
        for count in range(1, 4):
            await claims.wait_for_running(1)
            assert len(claims.marked) == count
            claims.running.pop().set()
        assert [type(await harness.action_for(job)) for job in jobs] == [Completion] * 3

    async def test_suspect_waits_for_running_jobs_and_keeps_new_ones_out(
        self, harness: ExecutorHarness, claims: Claims, caplog: pytest.LogCaptureFixture
    ) -> None:
        caplog.set_level("INFO")
        claims.start(1)
        await claims.wait_for_running(1)
        suspect = claims.start(9)
        await wait_until(lambda: "run alone" in caplog.text)
        assert await harness.action_for(claims.start(1)) == ReleaseAction()
        assert not suspect.has_started
        claims.running.pop().set()
        await wait_until(lambda: suspect.has_started)
        assert await harness.action_for(claims.start(1)) == ReleaseAction()
        claims.running.pop().set()
        await harness.action_for(suspect)
        claims.start(1)
        await claims.wait_for_running(1)

    @pytest.mark.parametrize(
        ("info", "token", "is_suspect"),
        [
            ({"crashes": 1}, 2, False),
            ({"crashes": 1, "max_attempts": 1, "uncounted": 1}, 2, True),
            ({"crashes": 0, "max_attempts": 2}, 2, False),
            ({"uncounted": 11}, 12, True),
            ({"uncounted": 11, "unstarted_claims": 11}, 12, False),
            ({"uncounted": 11, "started_token": 11}, 12, False),
        ],
    )
    async def test_who_is_a_suspect(
        self, claims: Claims, monkeypatch: pytest.MonkeyPatch, info: Any, token: int, is_suspect: bool
    ) -> None:
        stub_attempt_info(monkeypatch, **info)
        job = claims.start(token)
        await claims.wait_for_running(1)
        assert (job.is_suspect, claims.marked) == (is_suspect, [[token]])

    @pytest.mark.slow
    async def test_suspect_in_a_task_process_runs_alone_too(self, harness: ExecutorHarness, claims: Claims) -> None:
        payload = payload_for(harness.register(cpu_tasks.pid))
        claims.start(1)
        await claims.wait_for_running(1)
        suspect = claims.start(9, payload)
        await wait_until(lambda: harness.isolation.suspect is suspect)
        assert not suspect.has_started
        claims.running.pop().set()
        assert isinstance(await harness.action_for(suspect), Completion)
        assert claims.marked == [[9]]

    @pytest.mark.parametrize(("token", "wait_ms"), [(3, 8_000), (4, 16_000), (12, 3_600_000)])
    async def test_wait_for_running_jobs_doubles_up_to_a_bound_and_is_followed_by_a_rest(
        self, harness: ExecutorHarness, claims: Claims, monkeypatch: pytest.MonkeyPatch, token: int, wait_ms: int
    ) -> None:
        monkeypatch.setattr(isolation, "_TURN_TIMEOUT_S", 1.0)
        clock = ManualLoopTime(monkeypatch)
        claims.start(1)
        await claims.wait_for_running(1)
        job = claims.start(token)
        await wait_until(lambda: harness.isolation.suspect is job)
        await clock.advance(wait_ms - 100)
        assert not job.is_resolved
        await clock.advance(200)
        assert isinstance(action := await harness.action_for(job), DeferAction)
        assert action.delay_ms >= 4 * wait_ms - 1

        during_rest = claims.start(token)
        await clock.advance(500)
        claims.start(1)
        await claims.wait_for_running(2)
        await clock.advance(1_500)
        assert isinstance(await harness.action_for(during_rest), DeferAction)

    async def test_suspects_stay_in_line_unless_one_of_them_runs_for_long(
        self, claims: Claims, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(isolation, "_TURN_TIMEOUT_S", 1.0)
        clock = ManualLoopTime(monkeypatch)
        jobs = [claims.start(9) for _ in range(4)]
        for run_ms in (59_000, 59_000, 61_000):
            while not claims.running:
                await clock.advance(1)
            await clock.advance(run_ms)
            claims.running.pop().set()
        assert isinstance(jobs[3].action, DeferAction)
        assert [job.has_started for job in jobs] == [True, True, True, False]

    async def test_shutdown_releases_waiting_suspects(self, harness: ExecutorHarness, claims: Claims) -> None:
        claims.start(1)
        await claims.wait_for_running(1)
        suspects = [claims.start(9), claims.start(9)]
        await wait_until(lambda: harness.isolation.suspect is not None)
        harness.isolation.close()
        claims.running.pop().set()
        await wait_until(lambda: bool(claims.running) or all(job.is_resolved for job in suspects))
        assert not claims.marked
        assert [await harness.action_for(job) for job in suspects] == [ReleaseAction()] * 2

    async def test_suspect_interrupted_before_start_lets_others_run(
        self, harness: ExecutorHarness, claims: Claims, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        requested = asyncio.Event()

        async def hang(*_args: object, **_kwargs: object) -> None:
            requested.set()
            await asyncio.Event().wait()

        with monkeypatch.context() as patch:
            stub_call(patch, "mark_started", hang)
            holder, waiter = claims.start(9), claims.start(9)
            await requested.wait()
            harness.executor.stop(holder, Event.RELEASE)
            harness.executor.stop(waiter, Event.RELEASE)
        assert harness.finished == [(holder, ReleaseAction()), (waiter, ReleaseAction())]
        claims.start()
        await claims.wait_for_running(1)


class TestSupervisedCommand:
    @pytest.fixture
    def table(self, harness: ExecutorHarness) -> Iterator[JobTable]:
        table, self.lock_fd = JobTable.create(1), create_anonymous_file("test")
        harness.isolation = isolation.Isolation(isolation.SupervisedCommand(self.lock_fd, table))
        yield table
        os.close(self.lock_fd)
        table.close()

    @pytest.mark.parametrize("crashes", [2, 3])
    async def test_suspect_has_the_whole_command(
        self, harness: ExecutorHarness, claims: Claims, table: JobTable, monkeypatch: pytest.MonkeyPatch, crashes: int
    ) -> None:
        stub_attempt_info(monkeypatch, crashes=crashes)
        suspect = claims.start(9)
        await claims.wait_for_running(1)
        assert table[TableField.HAS_WHOLE_COMMAND]
        claims.running.pop().set()
        assert isinstance(await harness.action_for(suspect), Completion)
        assert not table[TableField.HAS_WHOLE_COMMAND]

    async def test_suspect_leaves_a_process_that_has_been_replaced(
        self, harness: ExecutorHarness, claims: Claims, table: JobTable
    ) -> None:
        claims.start(1)
        await claims.wait_for_running(1)
        suspect = claims.start(9)
        await wait_until(lambda: harness.isolation.suspect is suspect)
        table[TableField.IS_REPLACED] = True
        assert isinstance(await harness.action_for(suspect), DeferAction)
        assert not harness.isolation.is_blocking

    @pytest.mark.slow
    @pytest.mark.usefixtures("table")
    async def test_processes_take_turns_with_their_suspects(
        self, harness: ExecutorHarness, claims: Claims, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        fd = self.lock_fd
        lock = f"fcntl.lockf({fd}, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, {isolation._TURN})"
        code = f"import fcntl; {lock}; print('locked', flush=True); input()"
        for _ in range(2):  # The second round shows that a finished suspect has given up the lock.
            other = await asyncio.create_subprocess_exec(
                sys.executable, "-S", "-c", code, stdin=PIPE, stdout=PIPE, pass_fds=[fd]
            )
            assert other.stdout is not None
            assert await other.stdout.readline() == b"locked\n"
            with monkeypatch.context() as patch:
                patch.setattr(isolation, "_TURN_TIMEOUT_S", 0.05)
                assert isinstance(await harness.action_for(claims.start(9)), DeferAction)
            await other.communicate(b"\n")
            suspect = claims.start(9)
            await claims.wait_for_running(1)
            claims.running.pop().set()
            assert isinstance(await harness.action_for(suspect), Completion)
