"""The processes of `cpu=True` tasks: what crosses over, and that the death of one harms one attempt only."""

import asyncio
import contextlib
import errno
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from echomq.errors import TaskProcessExitedError
from echomq.protocol.ids import JobId
from echomq.tasks import Backoff, Task
from echomq.worker.execution import process_pool
from echomq.worker.execution.ipc import RunRequest, UpdateReply, UpdateRequest
from echomq.worker.execution.process_pool import ProcessPool, TaskProcess
from echomq.worker.outcome import Answered, Buried, Failed, Outcome, Postponed
from tests.support.executor import saturated_executor
from tests.unit.worker.execution import cpu_tasks

JOB = str(JobId.from_snowflake(42))
PATIENCE_S = 120
_ROOT = Path(__file__).parents[4]


@contextlib.asynccontextmanager
async def processes(most: int = 1, **limits: int) -> AsyncIterator[ProcessPool]:
    pool = ProcessPool(most, **limits)
    try:
        async with asyncio.timeout(PATIENCE_S):
            yield pool
    finally:
        pool.close()


def order(declared: Task[..., Any], /, *args: object, **more: Any) -> RunRequest:
    function = declared.definition.function
    payload = declared.message(*args).payload()
    return RunRequest(
        **{
            "module": function.__module__,
            "qualname": function.__qualname__,
            "task": declared.name,
            "queue": "q",
            "job": JOB,
            "lane": None,
            "token": 1,
            "spent": 1,
            "payload": payload,
            "checkpoint": None,
            "backoff": Backoff.fixed(0.007),
            **more,
        }
    )


async def run(pool: ProcessPool, ordered: RunRequest, said: list[UpdateRequest] | None = None) -> Outcome:
    async def tell(say: UpdateRequest) -> UpdateReply:
        assert said is not None
        said.append(say)
        return UpdateReply()

    return await pool.run(ordered, on_begin=lambda: None, tell=tell)


async def pid_of(pool: ProcessPool) -> int:
    outcome = await run(pool, order(cpu_tasks.pid))
    assert isinstance(outcome, Answered)
    return int(outcome.result or b"")


async def test_a_task_runs_in_another_process_which_is_used_again() -> None:
    async with processes() as pool:
        first = await pid_of(pool)
        assert first != os.getpid()
        assert await pid_of(pool) == first
        assert pool.pids == [first]


async def test_the_time_of_a_task_begins_before_what_it_depends_on_is_made() -> None:
    happened: list[str] = []

    async def tell(say: UpdateRequest) -> UpdateReply:
        happened.append(say.value.decode())
        return UpdateReply()

    async with processes() as pool:
        ordered = order(cpu_tasks.depends_on_what_reports)
        await pool.run(ordered, on_begin=lambda: happened.append("begun"), tell=tell)
    assert happened == ["begun", "connects"]


async def test_as_many_processes_as_are_allowed_run_and_no_more() -> None:
    async with processes(2) as pool:
        pids = await asyncio.gather(*[pid_of(pool) for _ in range(6)])
        assert set(pids) == set(pool.pids)
        assert len(pool.pids) <= 2


async def test_a_process_that_uses_too_much_memory_after_a_run_runs_no_other(caplog: pytest.LogCaptureFixture) -> None:
    async with processes(memory_max_bytes=200 * 1024**2) as pool:
        first = await pid_of(pool)
        assert await run(pool, order(cpu_tasks.leak, 1)) == Answered(b"%d" % first, 600_000)
        assert await run(pool, order(cpu_tasks.leak, 300)) == Answered(b"%d" % first, 600_000)
        assert f"process {first} uses " in caplog.text
        assert await pid_of(pool) != first
        assert len(pool.pids) == 1


@pytest.mark.parametrize("what", ["timers", "handlers"])
async def test_timers_and_handlers_that_a_task_leaves_behind_are_not_the_next_ones(what: str) -> None:
    async with processes() as pool:
        pid = await pid_of(pool)
        await run(pool, order(cpu_tasks.leave_behind, what))
        outcome = await run(pool, order(cpu_tasks.found))
        assert isinstance(outcome, Answered)
        assert json.loads(outcome.result or b"") == [[0, 0, 0], [False, False, False], pid]


@pytest.mark.parametrize("stream", ["0", "1", "2"])
async def test_a_process_whose_task_closed_a_standard_stream_runs_no_other(
    stream: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with processes() as pool:
        first = await pid_of(pool)
        assert await run(pool, order(cpu_tasks.leave_behind, stream)) == Answered(b"%d" % first, 600_000)
        assert f"process {first} has lost its standard streams in job {JOB}" in caplog.text
        assert await pid_of(pool) != first


async def test_a_fork_that_comes_back_from_the_task_says_nothing_for_it() -> None:
    async with processes() as pool:
        for _ in range(3):
            outcome = await run(pool, order(cpu_tasks.fork, "both return"))
            assert isinstance(outcome, Answered)
            assert outcome.result == b'"parent"'
        assert await pid_of(pool) in pool.pids


async def test_a_process_that_crashes_is_missed_although_a_fork_of_it_lives(tmp_path: Path) -> None:
    async with processes() as pool:
        with pytest.raises(TaskProcessExitedError, match="SIGSEGV"):
            await run(pool, order(cpu_tasks.fork, "crash", str(tmp_path / "pid")))
        assert await pid_of(pool) in pool.pids
    await until_gone(int((tmp_path / "pid").read_text()))


async def test_an_idle_process_that_was_killed_costs_the_next_job_nothing() -> None:
    async with processes() as pool:
        for _ in range(5):
            os.kill(await pid_of(pool), signal.SIGKILL)  # known to be dead or not: either is no matter of the next job


class Machine:
    """Starts processes, or does not."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_full = True
        popen = subprocess.Popen

        def starts(*args: Any, **more: Any) -> "subprocess.Popen[bytes]":
            if self.is_full:
                raise OSError(errno.EMFILE, "Too many open files")
            return popen(*args, **more)

        monkeypatch.setattr(subprocess, "Popen", starts)
        monkeypatch.setattr(process_pool, "_SPAWN_RETRY_DELAY_S", 0.001)


async def test_where_no_process_can_be_started_jobs_are_put_off_and_the_log_says_so_now_and_then(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    machine = Machine(monkeypatch)
    async with processes() as pool:
        for _ in range(7):
            assert await run(pool, order(cpu_tasks.pid)) == Postponed(5_000)
        told = (
            "no process can be started for tasks with cpu=True: [Errno 24] Too many open files. Their jobs are put off"
            " and lose no attempt. See what bounds the worker's open files, processes and memory (`ulimit -a`)"
        )
        assert caplog.messages == [told] * 3  # the 1st, 2nd and 4th time
        machine.is_full = False
        assert await pid_of(pool) in pool.pids


async def test_where_no_more_processes_can_be_started_a_job_takes_one_that_became_free(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def tell(_: UpdateRequest) -> UpdateReply:
        has_begun.set()
        await may_end.wait()
        return UpdateReply()

    async def refused() -> None:
        may_end.set()
        await first
        raise OSError(errno.EMFILE, "Too many open files")

    async with processes(2) as pool:
        first = asyncio.ensure_future(pool.run(order(cpu_tasks.report), on_begin=lambda: None, tell=tell))
        await has_begun.wait()
        monkeypatch.setattr(TaskProcess, "start", refused)
        monkeypatch.setattr(process_pool, "_SPAWN_RETRY_DELAY_S", 0.001)
        assert [await pid_of(pool)] == pool.pids


async def test_a_thread_that_a_task_left_behind_cannot_report_any_more() -> None:
    async with processes() as pool:
        said: list[UpdateRequest] = []
        for _ in range(20):
            outcome = await run(pool, order(cpu_tasks.leave_a_thread), said)
            assert isinstance(outcome, Answered)
            assert outcome.result == b'"done"'
        assert len(pool.pids) == 1


async def test_a_fork_that_c_code_makes_answers_neither_this_job_nor_another() -> None:
    async with processes() as pool:
        first = await pid_of(pool)
        for _ in range(5):
            assert await run(pool, order(cpu_tasks.fork_in_c)) == Answered(b'"in %d"' % first, 600_000)
            assert await pid_of(pool) == first


@pytest.mark.parametrize("tells_early", [True, False])
@pytest.mark.parametrize("leaves_session", [True, False])
async def test_the_death_of_a_process_is_seen_while_a_fork_in_c_holds_its_link(
    tells_early: bool, leaves_session: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not tells_early:  # as where the system tells of no process that has ended, other than to whoever reaps it
        monkeypatch.delattr(os, "waitid")
    async with processes() as pool:
        with pytest.raises(TaskProcessExitedError, match="SIGSEGV"):
            await run(pool, order(cpu_tasks.fork_in_c_and_die, str(tmp_path / "pid"), leaves_session))
        (fork,) = await told_by(tmp_path / "pid")
        if leaves_session or not tells_early:
            os.kill(fork, signal.SIGKILL)
        assert await pid_of(pool) in pool.pids
    await until_gone(fork)


async def test_a_fork_cannot_report_and_is_told_so() -> None:
    said: list[UpdateRequest] = []
    async with processes() as pool:
        outcome = await run(pool, order(cpu_tasks.report_in_fork), said)
    assert isinstance(outcome, Answered)
    assert b"a fork of a task's process cannot report" in (outcome.result or b"")
    assert all(json.loads(say.value) == {"fraction": 0.5} for say in said)


async def test_threads_of_a_task_report_one_at_a_time() -> None:
    said: list[UpdateRequest] = []
    async with processes() as pool:
        await run(pool, order(cpu_tasks.report_from_threads), said)
    assert len(said) == 400


async def test_a_process_that_ends_before_the_function_is_called_is_replaced_once() -> None:
    async with processes() as pool:
        for _ in range(2):
            await pid_of(pool)
            with pytest.raises(TaskProcessExitedError, match="exit code 7"):
                await run(pool, order(cpu_tasks.die_before))


async def until_gone(pid: int) -> None:
    """Wait until a process has ended: nobody gives a signal of one that is not a child."""
    status = Path(f"/proc/{pid}/status")
    with contextlib.suppress(OSError):
        while "\nState:\tZ" not in status.read_text():  # noqa: ASYNC110, ASYNC240 - see above, and it is no real file
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("how", "says"),
    [
        ("exit", "exit code 137"),
        ("kill", "SIGKILL"),
        ("crash", "SIGSEGV"),
        ("chatter", "not a task's to use"),
    ],
)
async def test_a_process_that_dies_fails_its_attempt_and_is_replaced(how: str, says: str) -> None:
    async with processes() as pool:
        before = await pid_of(pool)
        with pytest.raises(TaskProcessExitedError, match=says):
            await run(pool, order(cpu_tasks.misbehave, how))
        assert await pid_of(pool) != before


async def test_the_death_of_a_process_is_seen_while_the_program_holds_all_threads_of_the_loop() -> None:
    async with saturated_executor(), processes() as pool:
        before = await pid_of(pool)
        with pytest.raises(TaskProcessExitedError, match="exit code 137"):
            await run(pool, order(cpu_tasks.misbehave, "exit"))
        assert await pid_of(pool) != before


@pytest.mark.parametrize(
    ("how", "says"),
    [("raise", "cpu_tasks.Unpicklable: it holds a lock"), ("sys.exit", "SystemExit: 3")],
)
async def test_what_a_task_raises_crosses_over_as_text(how: str, says: str) -> None:
    async with processes() as pool:
        outcome = await run(pool, order(cpu_tasks.misbehave, how))
        assert isinstance(outcome, Failed)
        assert says in outcome.error
        assert (outcome.delay_ms, outcome.max_attempts) == (7, 3)
        if how == "raise":
            assert "in misbehave" in outcome.error  # the traceback came along


async def test_a_value_that_cannot_be_encoded_is_buried() -> None:
    async with processes() as pool:
        outcome = await run(pool, order(cpu_tasks.misbehave, "unfit"))
        assert isinstance(outcome, Buried)
        assert "the task misbehave returned an object, which cannot be encoded" in outcome.error


async def test_a_payload_that_does_not_fit_is_buried() -> None:
    async with processes() as pool:
        outcome = await run(pool, order(cpu_tasks.pid, payload=b'{"task": "pid", "args": {"more": 1}}'))
        assert isinstance(outcome, Buried)


async def test_a_task_that_the_process_cannot_find_fails_with_a_sentence() -> None:
    async with processes() as pool:
        outcome = await run(pool, order(cpu_tasks.pid, task="other", qualname="nowhere.at_all"))
        assert isinstance(outcome, Failed)
        assert "at the top of its module" in outcome.error


async def test_a_module_that_cannot_be_imported_fails_the_attempt() -> None:
    async with processes() as pool:
        outcome = await run(pool, order(cpu_tasks.pid, module="tests.no_such_module"))
        assert isinstance(outcome, Failed)
        assert "ModuleNotFoundError" in outcome.error


async def test_a_context_tells_the_job_and_reports_through_the_worker() -> None:
    said: list[UpdateRequest] = []
    async with processes() as pool:
        outcome = await run(pool, order(cpu_tasks.report, checkpoint=b"[1]", token=4, lane="acme"), said)
    assert isinstance(outcome, Answered)
    assert json.loads(outcome.result or b"") == [[1], {"at": 7}, JOB, 4, "acme", "q", "report"]
    assert [(say.what, json.loads(say.value) if say.what != "log" else say.value) for say in said] == [
        ("progress", {"fraction": 0.5, "message": "half"}),
        ("log", b"a line"),
        ("checkpoint", {"at": 7}),
    ]


async def test_a_report_that_cannot_be_told_raises_in_the_task() -> None:
    async def tell(_: UpdateRequest) -> UpdateReply:
        return UpdateReply(error="the link is down")

    async with processes() as pool:
        outcome = await pool.run(order(cpu_tasks.report), on_begin=lambda: None, tell=tell)
        assert isinstance(outcome, Failed)
        assert "the link is down" in outcome.error


async def test_a_signal_and_a_dependency_work_there_as_elsewhere() -> None:
    async with processes() as pool:
        assert await run(pool, order(cpu_tasks.put_off)) == Postponed(5_000)
        outcome = await run(pool, order(cpu_tasks.depends))
        assert outcome == Answered(b'"made in %d"' % pool.pids[0], 600_000)


async def test_to_cancel_a_run_kills_its_process_and_all_that_it_started(tmp_path: Path) -> None:
    began = tmp_path / "began"
    async with processes() as pool:
        running = asyncio.ensure_future(run(pool, order(cpu_tasks.wait, str(began), True)))
        pids = await told_by(began)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        await gone(*pids)
        assert await pid_of(pool) not in pids


async def test_to_close_kills_all(tmp_path: Path) -> None:
    began = tmp_path / "began"
    async with processes() as pool:
        running = asyncio.ensure_future(run(pool, order(cpu_tasks.wait, str(began))))
        pids = await told_by(began)
        pool.close()
        with pytest.raises(TaskProcessExitedError):
            await running
        await gone(*pids)


ON_LINUX = pytest.mark.skipif(sys.platform != "linux", reason="only this kernel can be asked to end it")


@pytest.mark.parametrize("call", ["wait, sys.argv[1], True", pytest.param("search, sys.argv[1]", marks=ON_LINUX)])
async def test_a_worker_that_is_killed_takes_its_processes_with_it(tmp_path: Path, call: str) -> None:
    began = tmp_path / "began"
    program = (
        "import asyncio, sys; from tests.unit.worker import test_processes as t\n"
        "async def main():\n"
        "    async with t.processes() as pool:\n"
        f"        await t.run(pool, t.order(t.cpu_tasks.{call}))\n"
        "asyncio.run(main())"
    )
    worker = await asyncio.create_subprocess_exec(sys.executable, "-c", program, str(began), cwd=_ROOT)
    pids = await told_by(began)
    worker.kill()
    await worker.wait()
    await gone(*pids)


async def test_a_task_of_the_program_itself_is_found_without_running_the_program_again(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(_PROGRAM)
    done = await asyncio.to_thread(
        subprocess.run, [sys.executable, str(program)], cwd=_ROOT, env=_env(), capture_output=True, timeout=PATIENCE_S
    )
    assert done.stdout == b"Answered(result=b'42', result_ttl_ms=600000)\n", done.stderr.decode()


async def test_a_program_that_imports_multiprocessing_is_still_found_at_its_next_job(tmp_path: Path) -> None:
    """Which takes the name of the program for itself as it is imported."""
    program = tmp_path / "program.py"
    program.write_text(_IMPORTS)
    done = await asyncio.to_thread(
        subprocess.run, [sys.executable, str(program)], cwd=_ROOT, env=_env(), capture_output=True, timeout=PATIENCE_S
    )
    assert done.stdout.decode().split() == ["42", "42", "42"], done.stdout.decode() + done.stderr.decode()


async def test_a_program_that_runs_its_worker_when_it_is_imported_says_so_and_runs_no_other(
    tmp_path: Path,
) -> None:
    program = tmp_path / "program.py"
    program.write_text(_UNGUARDED)
    done = await asyncio.to_thread(
        subprocess.run, [sys.executable, str(program)], cwd=_ROOT, env=_env(), capture_output=True, timeout=PATIENCE_S
    )
    assert b'behind `if __name__ == "__main__":`' in done.stdout, done.stderr.decode()


_PROGRAM = """
import asyncio
from echomq import EchoMQ

app = EchoMQ("valkey://nowhere.invalid:1")

@app.task(cpu=True)
def answer() -> int:
    return 42

async def main():
    from tests.unit.worker.execution.test_process_pool import order, processes, run
    async with processes() as pool:
        print(await run(pool, order(answer)))

if __name__ == "__main__":
    asyncio.run(main())
"""


_IMPORTS = """
import asyncio, multiprocessing, pickle
from echomq import EchoMQ

app = EchoMQ("valkey://nowhere.invalid:1")

def forty_two():
    return 42

@app.task(cpu=True)
def answer() -> int:
    import multiprocessing.pool
    return pickle.loads(pickle.dumps(forty_two))()

async def main():
    from tests.unit.worker.execution.test_process_pool import order, processes, run
    async with processes() as pool:
        for _ in range(3):
            outcome = await run(pool, order(answer))
            print(getattr(outcome, "result", outcome).decode())

if __name__ == "__main__":
    asyncio.run(main())
"""


_UNGUARDED = """
import asyncio
from echomq import EchoMQ, Worker
from echomq.worker.execution.process_main import is_task_process

app = EchoMQ("valkey://nowhere.invalid:1")

@app.task(cpu=True)
def answer() -> int:
    return 42

async def main():
    if is_task_process():
        await Worker(app).run()
    from tests.unit.worker.execution.test_process_pool import order, processes, run
    async with processes() as pool:
        print(await run(pool, order(answer)))

asyncio.run(main())
"""


def _env() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": os.pathsep.join([str(_ROOT), str(_ROOT / "src")])}


async def told_by(began: Path) -> list[int]:
    """Wait until a task of another process has said who runs: the file system gives no signal."""
    async with asyncio.timeout(PATIENCE_S):
        while not (told := _read(began)):  # noqa: ASYNC110 - see above
            await asyncio.sleep(0.01)
    return told


def _read(began: Path) -> list[int]:
    return [int(each) for each in began.read_text().split()] if began.exists() else []


async def gone(*pids: int) -> None:
    """Wait until these processes are there no more, or wait only for their parent to look."""
    async with asyncio.timeout(PATIENCE_S):
        while any(_runs(pid) for pid in pids):  # noqa: ASYNC110 - a process that is not ours gives no signal
            await asyncio.sleep(0.01)


def _runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    status = Path(f"/proc/{pid}/stat")
    return not status.exists() or status.read_text().rpartition(")")[2].split()[0] != "Z"


async def test_no_process_is_left_to_be_waited_for_by_the_system(tmp_path: Path) -> None:
    began = tmp_path / "began"
    async with processes() as pool:
        running = asyncio.ensure_future(run(pool, order(cpu_tasks.wait, str(began))))
        (pid,) = await told_by(began)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)  # not even a zombie is there, though all was closed at once


@pytest.mark.skipif(not Path("/proc/self").exists(), reason="the system does not list its processes there")
@pytest.mark.parametrize("how", ["cancelled", "closed"])
async def test_programs_in_groups_of_their_own_end_with_the_run_or_the_worker(tmp_path: Path, how: str) -> None:
    began = tmp_path / "began"
    async with processes() as pool:
        running = asyncio.ensure_future(run(pool, order(cpu_tasks.wait_beside_groups, str(began))))
        pids = await told_by(began)
        assert len({os.getpgid(pid) for pid in pids}) == 3
        if how == "cancelled":
            running.cancel()
        else:
            pool.close()
        with pytest.raises((asyncio.CancelledError, TaskProcessExitedError)):
            await running
        await gone(*pids)
