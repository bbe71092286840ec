"""What decides how many task processes a worker has, and how long each one lives."""

import sys

import psutil
import pytest

from echomq import JobState
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, children_of
from tests.faults.task_processes.project import GPU, Project, count_imports
from tests.support.workers import wait_for_counts

pytestmark = pytest.mark.slow

MODEL = f"""\
{GPU}
import functools

@functools.cache
def load():
    print("loading")
    return open("gpu", "w")

@app.task(name="predict")
def predict() -> int:
    load()
    time.sleep(0.3)
    return os.getpid()
"""
only_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows open devices, and forks by default")


async def predict(shop: Project, count: int) -> set[int]:
    jobs = [await shop.enqueue(task="predict") for _ in range(count)]
    return {await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs}


async def test_two_worker_processes_fill_all_slots_with_task_processes(shop: Project) -> None:
    async with shop.start("", "--processes=2") as worker:
        await worker.wait_for_log(") started", times=2)
        assert len(set(await shop.run_together(10)) - set(children_of(worker.pid))) == 10


async def test_worker_without_task_processes_refuses_a_task_that_needs_one(shop: Project) -> None:
    shop.write()
    async with shop.launch("--process-pool-size=0") as worker:
        assert await worker.exit_code() == 2
    assert "evaluate_once" in worker.log[-1]


async def test_worker_without_task_processes_defers_a_routed_job_that_needs_one(shop: Project) -> None:
    async with shop.start("", "--process-pool-size=0", "--queues=other"):
        job = await shop.app.task_by_name("evaluate_once", queue="other").aenqueue("0")
        await wait_for_counts(shop.app.ajobs("other"), scheduled=1)
        assert (await job.astatus()).state is not JobState.DEAD


async def test_process_task_gets_what_a_default_task_gets(shop: Project) -> None:
    code = """
    from echomq import BatchItem, Context, Depends, Middleware

    class Client:
        def __init__(self):
            self.pid = os.getpid()

    @app.lifespan
    def connect() -> Iterator[Client]:
        yield Client()

    class Audit(Middleware):
        def on_success(self, ctx, result):
            print("state", ctx.state.get("mark"))

    app.add_middleware(Audit())

    @app.task(name="use", executor="process")
    def use(ctx: Context, client: Client = Depends(Client)) -> bool:
        ctx.state["mark"] = "kept"
        return client.pid == os.getpid()

    @app.batch_task(name="double", executor="process", max_wait=0)
    def double(items: list[BatchItem[int, int]]) -> None:
        for item in items:
            item.complete(2 * item.value)
    """
    async with shop.start(code) as worker:
        assert await shop.run(task="use") is True
        await worker.wait_for_output("state kept")
        assert await shop.run(21, task="double") == 42


async def test_job_that_must_not_share_its_process_leaves_nothing_to_the_next(shop: Project) -> None:
    async with shop.start("local = threading.local()", "--concurrency=1") as worker:
        kept = await shop.run("os.getpid()")
        assert await shop.run("os.getpid()") == kept
        for ending in ("os.getpid()", "1 / 0"):
            await shop.enqueue(f"[setattr(local, 'tenant', 'acme'), {ending}]", task="evaluate_once")
            assert await shop.run("getattr(local, 'tenant', None)") is None
        assert await shop.run("os.getpid()") != kept
        assert count_imports(worker) == 1 or sys.platform != "linux"


@only_linux
async def test_process_that_holds_a_gpu_is_not_copied(shop: Project) -> None:
    async with shop.start(MODEL) as worker:
        assert len(await predict(shop, 8)) == 1
        await worker.wait_for_log("holds a GPU")
        assert worker.out.count("loading") == 1


@only_linux
async def test_idle_processes_do_not_open_the_gpu_too(shop: Project) -> None:
    async with shop.start(MODEL) as worker:
        await shop.run_together(3)
        assert len(await predict(shop, 8)) == 1
        assert worker.out.count("loading") == 1


@only_linux
async def test_task_that_first_runs_beside_a_gpu_may_use_the_other_processes(shop: Project) -> None:
    other = "\n@app.task(name='other')\ndef other() -> int:\n    time.sleep(0.3)\n    return os.getpid()"
    async with shop.start(MODEL + other):
        await shop.run_together(3)
        assert {await shop.run(task="predict")} == {await shop.run(task="other")}
        jobs = [await shop.enqueue(task="other") for _ in range(12)]
        assert len({await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs}) > 1


@only_linux
async def test_chosen_pool_size_copies_a_process_that_holds_a_gpu(shop: Project) -> None:
    async with shop.start(MODEL, "--process-pool-size=2"):
        assert len(await predict(shop, 10)) == 2


@only_linux
async def test_import_that_opens_a_gpu_is_not_repeated(shop: Project) -> None:
    shop.write(f"{MODEL}\nload()", tail="")
    async with shop.start(None) as worker:
        assert await predict(shop, 2) == set(children_of(worker.pid))
        assert worker.out.count("loading") == 1


@only_linux
async def test_pool_grows_without_sampling_for_a_task_that_has_mostly_waited(shop: Project) -> None:
    code = "from echomq.features.task_processes import scaler; scaler._SAMPLE_INTERVAL_S = 3600"
    async with shop.start(code) as worker:
        await shop.run("time.sleep(1)")
        assert len(set(await shop.run_together(10, gap_s=0.1))) == 10  # The line empties after each fork.
        assert len(psutil.Process(worker.pid).children(recursive=True)) == 12  # With the worker and its template.
