"""Tests for the subprocesses that run process tasks."""

import asyncio
import contextlib
import errno
import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from echomq._failures.remote import ExceptionInfo, rebuild_exception
from echomq.engine.session.runner_aio import AsyncSessionRunner
from echomq.engine.tasks.defer_reasons import DeferCause, DeferReason
from echomq.engine.worker.attempt.outcome import (
    BuryAction,
    DeferAction,
    EndAttempt,
    ReleaseAction,
    RetryAction,
)
from echomq.engine.worker.attempt.state import Event, StopReason
from echomq.engine.worker.telemetry.stats import TASK_PROCESS_BYTES
from echomq.errors import EchoMQError, JobTimeoutError, ServerError, TaskProcessExitedError
from echomq.features.output.writer import OutputChannel
from echomq.features.task_processes import process_pool, task_process
from echomq.features.task_processes.ipc import UpdateReply, UpdateRequest
from echomq.features.task_processes.task_process import TaskProcess
from echomq.protocol import Completion
from tests.support.executor import saturated_executor
from tests.unit.engine.worker.execution import cpu_tasks
from tests.unit.engine.worker.execution.harness import (
    ExecutorHarness,
)
from tests.unit.features.task_processes.pool_helpers import (
    JOB_ID,
    eventually,
    exchange,
    get_pid,
    open_pool,
    request_for,
    run,
    wait_for_exit,
    wait_for_pids,
)

ROOT = Path(__file__).parents[4]
OUT_OF_FILES = OSError(errno.EMFILE, "Too many open files")


class TestReuse:
    @pytest.mark.slow
    async def test_process_is_reused(self) -> None:
        async with open_pool() as pool:
            pid = await get_pid(pool)
            assert pid != os.getpid()
            assert await get_pid(pool) == pid
            assert pool.pids == [pid]

    @pytest.mark.slow
    async def test_process_between_jobs_waits_for_the_worker(self) -> None:
        async with open_pool() as pool:
            await get_pid(pool)
            assert [process.waits_for_worker for process in pool.idle] == [True]

    @pytest.mark.slow
    async def test_pool_size_is_limited(self) -> None:
        async with open_pool(2) as pool:
            pids = await asyncio.gather(*[get_pid(pool) for _ in range(6)])
            assert set(pids) == set(pool.pids)
            assert len(pool.pids) <= 2

    @pytest.mark.slow
    async def test_memory_counts_until_the_process_is_gone(self) -> None:
        async with open_pool() as pool:
            pid = await run(pool, request_for(cpu_tasks.leak, 100))
            await eventually(lambda: TASK_PROCESS_BYTES.get(pid, 0) > 100 * 2**20)
        assert pid not in TASK_PROCESS_BYTES

    @pytest.mark.slow
    async def test_timers_and_signal_handlers_are_reset_between_jobs(self) -> None:
        async with open_pool() as pool:
            pid = await get_pid(pool)
            for task in (cpu_tasks.leak_timers, cpu_tasks.leak_signal_handlers):
                assert await run(pool, request_for(task)) is None
                assert await run(pool, request_for(cpu_tasks.signal_state)) == {"timers": [], "ignored": [], "pid": pid}

    @pytest.mark.slow
    @pytest.mark.sample(1)
    @pytest.mark.parametrize("fd", [0, 1, 2])
    async def test_process_with_closed_standard_stream_is_replaced(
        self, fd: int, harness: ExecutorHarness, caplog: pytest.LogCaptureFixture
    ) -> None:
        await harness.run(harness.register(cpu_tasks.close_fd), fd)
        ((job, action),) = harness.finished
        assert isinstance(action, Completion)
        pid = int(action.result or 0)
        assert f"process {pid} after job {job.job_id}: the task closed a standard stream" in caplog.text
        assert await get_pid(harness.processes) != pid


@pytest.mark.slow
class TestStartingAhead:
    async def test_replacement_starts_without_a_job_and_is_not_duplicated_by_one(self) -> None:
        request = request_for(cpu_tasks.pid)
        async with open_pool(max_jobs=1) as pool:
            await pool.start([request.load])
            (first,) = pool.pids
            assert await get_pid(pool) == first
            await eventually(lambda: bool(pool.pids))
            assert pool.pids == [await get_pid(pool)] != [first]  # The job came during the import.

    async def test_death_before_the_first_job_does_not_fail_it(self) -> None:
        request = request_for(cpu_tasks.pid)
        async with open_pool() as pool:
            await pool.start([request.load])
            os.kill(pool.pids[0], signal.SIGKILL)
            assert await run(pool, request) == ReleaseAction(unread=True)

    async def test_processes_that_are_slow_to_exit_do_not_accumulate(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(task_process, "GRACEFUL_EXIT_TIMEOUT_S", 600)
        async with open_pool(max_jobs=1) as pool:
            pids = [await run(pool, request_for(cpu_tasks.leak_thread)) for _ in range(2)]
            third = asyncio.create_task(get_pid(pool))
            await asyncio.wait([third], timeout=0.1)
            assert (pool.pids, third.done()) == ([], False)
            os.kill(pids[0], signal.SIGKILL)
            assert await third not in pids


class TestOutcomes:
    @pytest.mark.slow
    async def test_exception_is_returned_as_text_with_traceback(self) -> None:
        async with open_pool() as pool:
            for mode, expected in [("raise", "cpu_tasks.UnpicklableError: boom"), ("sys.exit", "SystemExit: 3")]:
                action = await run(pool, request_for(cpu_tasks.misbehave, mode))
                assert isinstance(action, RetryAction)
                assert expected in action.error
                assert "in misbehave" in action.error
                assert (action.delay_ms, action.max_attempts) == (7_000, 3)

    @pytest.mark.slow
    async def test_invalid_result_or_payload_buries_job(self) -> None:
        async with open_pool() as pool:
            action = await run(pool, request_for(cpu_tasks.misbehave, "invalid result"))
            assert isinstance(action, BuryAction)
            assert "cannot be encoded" in action.error
            action = await run(pool, request_for(cpu_tasks.pid, payload=b'{"task": "pid", "args": {"extra": 1}}'))
            assert isinstance(action, BuryAction)

    @pytest.mark.slow
    async def test_missing_task_or_module_fails_attempt(self) -> None:
        async with open_pool() as pool:
            with pytest.raises(EchoMQError, match="module level"):
                await run(pool, request_for(cpu_tasks.pid, task_name="missing", qualname="does.not_exist"))
            with pytest.raises(EchoMQError, match="ModuleNotFoundError"):
                await run(pool, request_for(cpu_tasks.pid, module="tests.no_such_module"))
            assert not pool.pids

    @pytest.mark.slow
    async def test_snooze_defers_job(self) -> None:
        async with open_pool() as pool:
            assert await run(pool, request_for(cpu_tasks.end_with, "snooze")) == DeferAction(5_000)

    @pytest.mark.slow
    async def test_providers_run_in_subprocess_after_timeout_starts(self) -> None:
        events: list[bytes] = []

        async def on_update(update: UpdateRequest) -> UpdateReply:
            events.append((update.change or update).data)
            return UpdateReply()

        async with open_pool() as pool:
            request = request_for(cpu_tasks.depend_on_provider)
            on_started = mock.Mock(side_effect=lambda _: events.append(b"started"))
            result = await exchange(pool, request, on_started=on_started, on_update=on_update)
            assert result.value == b"%d" % pool.pids[0]
        assert events == [b"started", b'"provider called"']


class TestUpdates:
    @pytest.mark.slow
    async def test_context_describes_job_and_sends_updates_through_worker(self) -> None:
        updates: list[UpdateRequest] = []
        async with open_pool() as pool:
            result = await run(pool, request_for(cpu_tasks.report, checkpoint=b"[1]", token=4, lane="acme"), updates)
        assert result == [[1], {"row": 7}, JOB_ID, 4, "acme", "q", "report"]
        sent = [(each.kind, each.record.value if each.record else (each.change or each).data) for each in updates]
        assert sent == [
            ("progress", b'{"fraction":0.5,"message":"half"}'),
            ("output", b'"a line"'),
            ("output", b'{"row":7}'),
            ("journal", b'{"row":7}'),
            ("output", b""),
        ]

    @pytest.mark.slow
    async def test_failed_checkpoint_raises_in_task(
        self, harness: ExecutorHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        async def save_step(*_args: object, **_kwargs: object) -> None:
            raise ServerError("ERR rejected", operation="save_step")

        monkeypatch.setattr(AsyncSessionRunner, "run", save_step)
        monkeypatch.setattr(AsyncSessionRunner, "run_all", save_step)
        monkeypatch.setattr(OutputChannel, "apply", lambda *_: [])  # It would wait for a server.
        action = await harness.run(harness.register(cpu_tasks.report))
        assert isinstance(action, RetryAction)
        assert "ERR rejected" in action.error

    @pytest.mark.slow
    async def test_updates_from_concurrent_threads_are_serialized(self) -> None:
        updates: list[UpdateRequest] = []
        async with open_pool() as pool:
            await run(pool, request_for(cpu_tasks.report_from_threads), updates)
        assert len(updates) == 400

    @pytest.mark.slow
    async def test_leaked_thread_does_not_disturb_later_jobs(self) -> None:
        async with open_pool() as pool:
            pid = await get_pid(pool)
            for _ in range(20):
                assert await run(pool, request_for(cpu_tasks.leak_reporting_thread), []) == "done"
            assert pool.pids == [pid]


class TestForks:
    @pytest.mark.slow
    @pytest.mark.parametrize("in_c", [False, True])
    async def test_result_of_fork_is_ignored(self, in_c: bool) -> None:
        async with open_pool() as pool:
            pid = await get_pid(pool)
            for _ in range(5):
                assert await run(pool, request_for(cpu_tasks.fork_and_return_twice, in_c)) == pid
                assert await get_pid(pool) == pid

    @pytest.mark.slow
    async def test_update_from_fork_does_not_use_the_channel(self) -> None:
        updates: list[UpdateRequest] = []
        async with open_pool() as pool:
            assert await run(pool, request_for(cpu_tasks.report_from_fork), updates) == ""
        assert {update.data for update in updates} == {b'{"fraction":0.5}'}

    @pytest.mark.slow
    @pytest.mark.parametrize(
        ("in_c", "new_session"), [(False, False), (True, True), pytest.param(True, False, marks=pytest.mark.extended)]
    )
    async def test_crash_is_detected_while_fork_holds_socket(
        self, in_c: bool, new_session: bool, tmp_path: Path
    ) -> None:
        async with open_pool() as pool:
            with pytest.raises(TaskProcessExitedError, match="SIGSEGV"):
                await run(pool, request_for(cpu_tasks.fork_and_crash, str(tmp_path / "pids"), in_c, new_session))
            (fork_pid,) = await wait_for_pids(tmp_path / "pids")
            if new_session:  # The pool cannot be relied on to kill such a fork.
                with contextlib.suppress(ProcessLookupError):
                    os.kill(fork_pid, signal.SIGKILL)
            assert await get_pid(pool) in pool.pids
        await wait_for_exit(fork_pid)


class TestCrashes:
    @pytest.mark.slow
    async def test_crash_fails_attempt_and_process_is_replaced(self) -> None:
        crashes = {"exit": "code 137", "kill": "SIGKILL", "segfault": "SIGSEGV", "corrupt socket": "invalid data"}
        # Detecting a crash must not need a thread from the event loop's default executor.
        async with saturated_executor(), open_pool() as pool:
            for mode, message in crashes.items():
                pid = await get_pid(pool)
                with pytest.raises(TaskProcessExitedError, match=message):
                    await run(pool, request_for(cpu_tasks.misbehave, mode))
                assert await get_pid(pool) != pid

    @pytest.mark.slow
    async def test_crash_in_provider_fails_attempt(self) -> None:
        async with open_pool() as pool:
            await get_pid(pool)
            with pytest.raises(TaskProcessExitedError, match="code 7"):
                await run(pool, request_for(cpu_tasks.exit_in_provider))

    @pytest.mark.slow
    async def test_death_of_idle_process_does_not_fail_next_job(self) -> None:
        async with open_pool() as pool:
            # The event loop does not run in between, so the pool cannot know of the death yet.
            os.kill(await get_pid(pool), signal.SIGKILL)
            assert await run(pool, request_for(cpu_tasks.pid)) == ReleaseAction(unread=True)
            os.kill(await get_pid(pool), signal.SIGKILL)
            assert await run(pool, request_for(cpu_tasks.misbehave, "not at all")) == "not at all"  # Not imported yet.
            os.kill(pid := await get_pid(pool), signal.SIGKILL)
            await wait_for_exit(pid)
            await asyncio.sleep(0.001)  # Lets the event loop see the closed socket.
            assert await get_pid(pool) != pid

    @pytest.mark.slow
    async def test_timeout_that_precedes_the_request_is_not_lost(self) -> None:
        request = request_for(cpu_tasks.pid, payload=cpu_tasks.pid.options(timeout=3600).message().payload())
        on_started = mock.Mock(side_effect=lambda process: process.interrupt(StopReason(Event.TIME_OUT, "late")))
        async with open_pool() as pool:
            with pytest.raises(EndAttempt) as raised:
                await exchange(pool, request, on_started=on_started, on_update=mock.AsyncMock())
        assert isinstance(raised.value.error, ExceptionInfo)
        assert isinstance(rebuild_exception(raised.value.error), JobTimeoutError)


class TestSpawnFailure:
    @pytest.fixture(autouse=True)
    def _short_retry_delay(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(process_pool, "_SPAWN_RETRY_DELAY_S", 0.001)

    @pytest.mark.slow
    async def test_jobs_are_deferred_and_logging_is_throttled(
        self, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
    ) -> None:
        def fail(*_args: object, **_kwargs: object) -> None:
            raise OUT_OF_FILES

        async with open_pool() as pool:
            with monkeypatch.context() as patch:
                patch.setattr(subprocess, "Popen", fail)
                for _ in range(7):
                    action = await run(pool, request_for(cpu_tasks.pid))
                    assert action == DeferAction(5_000, cause=DeferCause(DeferReason.NO_PROCESS))
            errors = [record.args[0] for record in caplog.records if isinstance(record.args, tuple)]
            assert errors == [OUT_OF_FILES] * 3  # Failures 1, 2 and 4.
            assert await get_pid(pool) in pool.pids

    @pytest.mark.slow
    async def test_pool_only_counts_as_capped_until_it_may_try_again(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """The detection of deadlocks takes unreachable processes for exhausted."""
        monkeypatch.setattr(process_pool, "SYSTEM_CLOCK", clock := mock.Mock(**{"monotonic.return_value": 0}))
        async with open_pool(3) as pool:
            await pool.start([request_for(cpu_tasks.pid).load])
            monkeypatch.setattr(TaskProcess, "start", mock.AsyncMock(side_effect=OUT_OF_FILES))
            for _ in range(2):
                await pool.add(1)
                assert pool.unreachable == 2
                clock.monotonic.return_value += 3600
                assert pool.unreachable == 0

    @pytest.mark.slow
    async def test_job_uses_process_that_became_idle_meanwhile(self, monkeypatch: pytest.MonkeyPatch) -> None:
        started, proceed = asyncio.Event(), asyncio.Event()

        async def block(_update: UpdateRequest) -> UpdateReply:
            await proceed.wait()
            return UpdateReply()

        async def fail_after_first_job(_app_target: object, **_options: object) -> None:
            proceed.set()
            await first
            raise OUT_OF_FILES

        async with open_pool(2) as pool:
            on_started = mock.Mock(side_effect=lambda _: started.set())
            first = asyncio.create_task(
                exchange(pool, request_for(cpu_tasks.report), on_started=on_started, on_update=block)
            )
            await started.wait()
            monkeypatch.setattr(TaskProcess, "start", fail_after_first_job)
            assert [await get_pid(pool)] == pool.pids


class TestKilling:
    @pytest.mark.slow
    @pytest.mark.parametrize("own_groups", [False, True])
    async def test_cancel_kills_process_and_its_children(self, tmp_path: Path, own_groups: bool) -> None:
        async with open_pool() as pool:
            job = asyncio.create_task(run(pool, request_for(cpu_tasks.hang, str(tmp_path / "pids"), 2, own_groups)))
            pids = await wait_for_pids(tmp_path / "pids")
            assert len({os.getpgid(pid) for pid in pids}) == (3 if own_groups else 1)
            job.cancel()
            with pytest.raises(asyncio.CancelledError):
                await job
            await wait_for_exit(*pids)
            assert await get_pid(pool) not in pids

    @pytest.mark.slow
    async def test_close_kills_process_and_its_children(self, tmp_path: Path) -> None:
        async with open_pool() as pool:
            job = asyncio.create_task(run(pool, request_for(cpu_tasks.hang, str(tmp_path / "pids"), 2, True)))
            pids = await wait_for_pids(tmp_path / "pids")
            pool.close()
            with pytest.raises(TaskProcessExitedError):
                await job
            await wait_for_exit(*pids)

    @pytest.mark.slow
    async def test_close_right_after_cancel_leaves_no_zombie(self, tmp_path: Path) -> None:
        async with open_pool() as pool:
            job = asyncio.create_task(run(pool, request_for(cpu_tasks.hang, str(tmp_path / "pids"))))
            (pid,) = await wait_for_pids(tmp_path / "pids")
            job.cancel()
            with pytest.raises(asyncio.CancelledError):
                await job
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)

    @pytest.mark.slow
    @pytest.mark.parametrize(
        "call",
        [
            "hang, sys.argv[1], 1",
            pytest.param(
                "hang_holding_gil, sys.argv[1]",
                marks=pytest.mark.skipif(sys.platform != "linux", reason="needs F_SETSIG"),
            ),
        ],
    )
    async def test_processes_die_when_worker_is_killed(self, tmp_path: Path, call: str) -> None:
        script = SCRIPT + f"asyncio.run(main(cpu_tasks.{call}))"
        worker = await asyncio.create_subprocess_exec(sys.executable, "-c", script, tmp_path / "pids", cwd=ROOT)
        try:
            pids = await wait_for_pids(tmp_path / "pids")
        finally:
            worker.kill()
            await worker.wait()
        await wait_for_exit(*pids)


SCRIPT = """
import asyncio, pickle, sys
from echomq import EchoMQ, Worker
from tests.unit.engine.worker.execution import cpu_tasks
from tests.unit.features.task_processes.pool_helpers import open_pool, request_for, run

app = EchoMQ("valkey://nowhere.invalid:1")

def forty_two():
    return 42

@app.task(executor="process")
def answer() -> int:
    import multiprocessing.pool  # Importing multiprocessing reassigns sys.modules["__mp_main__"].
    return pickle.loads(pickle.dumps(forty_two))()

async def main(*call):
    async with open_pool() as pool:
        for _ in range(3):
            print(await run(pool, request_for(*call)))

"""


class TestMainScript:
    def run_script(self, tmp_path: Path, entry_point: str) -> str:
        path = tmp_path / "script.py"
        path.write_text(SCRIPT + entry_point)
        env = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT / "src"), str(ROOT)])}
        return subprocess.check_output([sys.executable, path], env=env, text=True, stderr=subprocess.PIPE, timeout=120)

    @pytest.mark.slow
    def test_task_is_imported_from_main_script_without_rerunning_it(self, tmp_path: Path) -> None:
        output = self.run_script(tmp_path, 'if __name__ == "__main__": asyncio.run(main(answer))')
        assert output.split() == ["42"] * 3

    @pytest.mark.slow
    def test_starting_worker_at_import_time_explains_main_guard(self, tmp_path: Path) -> None:
        with pytest.raises(subprocess.CalledProcessError) as raised:
            self.run_script(tmp_path, 'asyncio.run(main(answer) if __name__ == "__main__" else Worker(app).arun())')
        assert 'under `if __name__ == "__main__":`' in raised.value.stderr.splitlines()[-1]


@pytest.mark.slow
async def test_releasing_a_job_that_waits_for_a_process_ends_prefetching(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_pool, "_SHORT_JOB_S", 600)
    async with open_pool() as pool:

        async def run_prefetched(_update: UpdateRequest) -> UpdateReply:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(exchange(pool, request, on_update=run_prefetched), 0.001)
            seen.append(pool.has_short_jobs)
            return UpdateReply()

        seen: list[bool] = []
        request = request_for(cpu_tasks.report)
        await get_pid(pool)
        assert pool.has_short_jobs
        await exchange(pool, request, on_update=run_prefetched)
    assert seen[0] is False


@pytest.mark.slow
async def test_process_that_does_not_respond_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_process, "LIVENESS_INTERVAL_S", 0.01)
    async with open_pool() as pool:
        os.kill(await get_pid(pool), signal.SIGSTOP)
        monkeypatch.setattr(task_process, "_STARTUP_TIMEOUT_S", 0)
        assert await run(pool, request_for(cpu_tasks.pid)) == ReleaseAction()
        assert not pool.pids


@pytest.mark.slow
async def test_import_that_hangs_fails_the_attempt(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "hanging.py").write_text("import time\ntime.sleep(3600)\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(task_process, "_STARTUP_TIMEOUT_S", 0)
    async with open_pool() as pool:
        with pytest.raises(TaskProcessExitedError, match="did not start"):
            await run(pool, request_for(cpu_tasks.pid, module="hanging"))
        assert not pool.pids


@pytest.mark.slow
async def test_fetch_limit_leaves_jobs_to_other_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_pool, "_FETCH_PAUSE_S", 0.01)
    monkeypatch.setattr(process_pool.ProcessPool, "maintain", mock.AsyncMock())  # It notifies listeners every second.
    request = request_for(cpu_tasks.pid)
    assert request.load is not None
    async with open_pool(10) as pool:

        def limits(unidentified: int = 0) -> list[int]:
            return [pool.fetch_limit(unidentified, only_processes=only) for only in (True, False)]

        assert (limits(), limits(1)) == ([1, 1], [0, 0])
        await pool.start([request.load])
        assert (limits(), limits(1), limits(3)) == ([3, 3], [2, 2], [0, 0])  # Two more show whether to grow.
        pool.resize(1)
        running, released, changes = mock.Mock(load=request.load), mock.Mock(load=request.load), mock.Mock()
        pool.add_listener(changes)
        pool.acquire(running)
        pool.acquire(released)
        assert limits() == [0, 1]
        pool.withdraw(released)
        assert limits() == [0, 0]
        await eventually(lambda: changes.call_count == 2)
        assert (limits(), limits(1)) == ([0, 1], [0, 0])  # A mixed queue is not starved.
        pool.release(*running.on_process.call_args.args)
        assert (limits(), changes.call_count) == ([1, 1], 3)
