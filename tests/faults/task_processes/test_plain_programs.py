"""Code in a task process behaves as it does in a plain Python program."""

import asyncio
import signal
import sys
from pathlib import Path

import pytest

from echomq import JobState
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, WorkerCommand
from tests.faults.task_processes.project import Project
from tests.support.subprocesses import environ_without_settings
from tests.support.workers import eventually, until

pytestmark = pytest.mark.slow

FAMILY = """
from echomq.engine.session.results import diagnostics
diagnostics.DEADLOCK_CHECK_INTERVAL_S = 0.3

@app.task(name="parent", max_attempts=2, executor=os.environ.get("EXECUTOR") or None)
def parent():
    print("waiting")
    while not Path("go").exists():
        time.sleep(0.02)
    return evaluate.enqueue("6 * 7").result()
"""
SCRIPT = """
import asyncio
from echomq import Worker

if sys.argv[1] == "run":
    Worker(app).run()
else:
    asyncio.run(Worker(app).arun())
"""


@pytest.mark.parametrize("flags", [(), ("--no-preload",)])
async def test_import_sees_the_variables_that_it_removes_or_overwrites(shop: Project, flags: tuple[str, ...]) -> None:
    code = "KEYS = [os.environ.pop('SIGNING', 'default'), os.environ['TOKEN']]; os.environ['TOKEN'] = 'hidden'"
    async with shop.start(code, *flags, SIGNING="one", TOKEN="two"):
        assert await shop.run("[*KEYS, os.environ.get('SIGNING'), os.environ['TOKEN']]") == [
            "one",
            "two",
            None,
            "hidden",
        ]


@pytest.mark.parametrize("flags", [(), pytest.param(("--process-pool-size=0",), marks=pytest.mark.extended)])
async def test_fork_of_a_task_exits_with_its_own_status(shop: Project, flags: tuple[str, ...]) -> None:
    code = """
    @app.task(name="fork")
    def fork(expression: str):
        if not (pid := os.fork()):
            return eval(expression)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    @app.task(name="fork_on_loop")
    async def fork_on_loop(expression: str):
        return fork(expression)
    """
    shop.write(code, tail="")
    async with shop.start(None, *flags) as worker:
        endings = ["sys.exit(3)", "sys.exit()", "sys.exit('no luck')", "1 / 0", "None", "sys.exit(-1)"]
        for task in ("fork", "fork_on_loop"):
            assert [await shop.run(ending, task=task) for ending in endings] == [3, 0, 1, 1, 0, 255]
        await worker.wait_for_log("ZeroDivisionError")


async def test_retry_waits_for_a_step_that_a_timeout_has_left_in_a_thread(shop: Project) -> None:
    code = """
    from concurrent.futures import ThreadPoolExecutor
    from echomq import Context

    def charge(has_timed_out):
        with open("calls", "a", buffering=1) as calls:
            print("start", file=calls)
            has_timed_out.wait()
            time.sleep(1)
            print("end", file=calls)

    @app.task(name="order", timeout=2, cancel_timeout=600, backoff=0, max_attempts=2)
    def order(ctx: Context):
        has_timed_out = threading.Event()
        try:
            ThreadPoolExecutor().submit(ctx.step, "charge", lambda: charge(has_timed_out)).result()
        finally:
            has_timed_out.set()
        return Path("calls").read_text().split()
    """
    shop.write(code, tail="")
    async with shop.start(None):
        assert await shop.run(task="order") == ["start", "end"]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows shared memory as files")
async def test_shared_memory_of_a_killed_task_is_freed(shop: Project) -> None:
    code = """
    from multiprocessing.shared_memory import SharedMemory

    @app.task(name="share", timeout=600)
    def share(is_killed: bool):
        block = SharedMemory(create=True, size=4096)
        print("created", block.name)
        time.sleep(0.3)
        while not is_killed:
            with contextlib.suppress(BaseException):
                time.sleep(600)
        os.kill(os.getpid(), signal.SIGKILL)
    """
    async with shop.start(code) as worker:
        await shop.enqueue(True, task="share")
        await worker.wait_for_output("created")
        await shop.app.task_by_name("share").options(timeout=1).aenqueue(False)
        await worker.wait_for_output("created", times=2)
        blocks = [Path("/dev/shm", line.split()[1]) for line in worker.out if line.startswith("created")]
        await until(lambda: not any(block.exists() for block in blocks))


async def test_cpu_time_includes_a_process_pool(shop: Project) -> None:
    code = """
    from concurrent.futures import ProcessPoolExecutor

    def compute():
        while time.process_time() < 1:
            pass

    @app.task(name="delegate")
    def delegate():
        with ProcessPoolExecutor(1) as pool:
            pool.submit(compute).result()
    """

    async def read_cpu_time() -> float:
        return sum(each.cpu_time or 0 for each in await shop.app.ainspector().task_stats("default"))

    async def is_reported() -> bool:
        return await read_cpu_time() > 0

    async with shop.start(code, "--report-interval=0.2"):
        await shop.run(task="delegate")
        await eventually(is_reported)
        assert await read_cpu_time() >= 0.95


@pytest.mark.parametrize("executor", ["", "thread"])
async def test_shutdown_releases_a_job_that_awaits_a_child_which_nobody_can_start(shop: Project, executor: str) -> None:
    async with shop.start(FAMILY, "--report-interval=0.2", EXECUTOR=executor) as worker:
        parent = await shop.enqueue(task="parent")
        await worker.wait_for_output("waiting")
        worker.signal(signal.SIGTERM)
        await worker.wait_for_log("Shutting down")
        (shop.folder / "go").touch()
        assert await worker.exit_code() == 0
    assert (await parent.astatus()).state is JobState.PENDING  # After a failure, it would be retrying.


async def test_shutdown_waits_for_a_child_that_another_worker_will_start(shop: Project) -> None:
    async with shop.start(FAMILY, "--report-interval=0.2") as old:
        parent = await shop.enqueue(task="parent")
        await old.wait_for_output("waiting")
        async with shop.start(None, "--concurrency=1") as new:
            await shop.enqueue("[print('busy'), time.sleep(2)]")
            old.signal(signal.SIGTERM)
            await old.wait_for_log("Shutting down")
            await shop.enqueue("time.sleep(1.5)")
            (shop.folder / "go").touch()
            assert await parent.aresult(timeout=WAIT_TIMEOUT_S) == 42
            assert await old.exit_code() == 0
            assert "waiting" not in new.out


@pytest.mark.parametrize(("method", "exit_code"), [("run", 0), ("arun", -signal.SIGTERM)])
async def test_script_finishes_its_job_after_sigterm(shop: Project, method: str, exit_code: int) -> None:
    shop.write("@app.task(name='evaluate')\ndef evaluate(expression: str): return eval(expression)", tail=SCRIPT)
    job = await shop.enqueue("[print('running', flush=True), time.sleep(0.5), 1][2]")
    script = WorkerCommand(
        await asyncio.create_subprocess_exec(
            *(sys.executable, shop.folder / "shop.py", method),
            env=environ_without_settings() | {"ECHOMQ_URL": shop.url},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
    )
    try:
        await script.wait_for_output("running")
    finally:
        script.signal(signal.SIGTERM)
    assert await script.exit_code() == exit_code
    assert await job.aresult(timeout=0.1) == 1
