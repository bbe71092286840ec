"""Task processes are forks of the imported application, unless the import has left what forks cannot share."""

import asyncio
import json
import os
import random
import signal
import socket
import sys

import psutil
import pytest

from echomq.features.task_processes.template import TEMPLATE_NAME
from tests.faults.runtime.helpers import WorkerCommand
from tests.faults.task_processes.project import FIRST_LINE, GPU, Project, count_imports
from tests.support.subprocesses import environ_without_settings
from tests.support.workers import eventually, until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks by default")]

HERE = f"shop.py:{FIRST_LINE}"
REFUSED = "Each task process imports the application by itself"
SHORT_TIMEOUT = "from echomq.features.task_processes import fork_server; fork_server.REPLY_TIMEOUT_S = 0.5\n"
UNSAFE = {
    "thread": ("threading.Thread(target=threading.Event().wait, name='poll', daemon=True).start()", "poll at", HERE),
    "connection": ("db = socket.create_connection(('127.0.0.1', int(os.environ['PORT'])))", "to 127.0.0.1:", HERE),
    "pipe": ("fds = os.pipe()", "pipe:"),
    "epoll": ("import select; poller = select.epoll()", "eventpoll"),
    "eventfd": ("event = os.eventfd(0)", "eventfd"),
    "device": ("device = open('/dev/full', 'ab')", "/dev/full"),
    "lock": ("import fcntl; log = open('log', 'a'); fcntl.flock(log, fcntl.LOCK_SH)", "locked"),
    "file": ("source = open(__file__)", "shop.py"),
    "mapping": ("import mmap; counter = mmap.mmap(-1, 8)", "shared memory"),
    "child": ("program = subprocess.Popen(['sleep', '600'])", "process sleep"),
    "timer": ("signal.setitimer(signal.ITIMER_VIRTUAL, 3600)", "timer"),
    "generator": ("import numpy; rng = numpy.random.default_rng()", "random value", HERE),
    "uuid": ("import uuid; NAME = uuid.uuid4()", "random value", HERE),
    "uuid1": ("import uuid; NAME = uuid.uuid1()", "random value", HERE),
    "draw": ("NAME = ''.join(random.choices('abcdef', k=8))", "random value", HERE),
    "mkdtemp": ("import tempfile; SCRATCH = tempfile.mkdtemp(dir='.')", "random value", HERE),
    "pid": ("import psutil; ME = psutil.Process()", "process id", HERE),
    "hook before": (f"{SHORT_TIMEOUT}os.register_at_fork(before=threading.Event().wait)", "hook"),
    "hook after": (f"{SHORT_TIMEOUT}os.register_at_fork(after_in_child=threading.Event().wait)", "hook"),
}
SAFE = """
import logging.handlers, numpy, redis, sqlite3, tempfile, uuid
numpy.ones((300, 300)) @ numpy.ones((300, 300))  # Starts the threads of OpenBLAS.
logging.getLogger().addHandler(logging.FileHandler("log"))
logging.getLogger().warning("A record has a pid")
client, SCRATCH, STARTED_AT = redis.Redis(), tempfile.gettempdir(), time.time()
open(__file__).read()
own, seeded = random.Random(), random.Random(5)
def draw_in_sqlite():
    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        return db.execute("SELECT random()").fetchone()[0]
draw_in_sqlite()
"""


def count_refusals(worker: WorkerCommand) -> int:
    return sum(REFUSED in line for line in worker.log)


def find_template(worker: WorkerCommand) -> psutil.Process:
    """A new fork has the template's name for a moment too, so only look at the children of the worker process."""
    (worker_process,) = psutil.Process(worker.pid).children()
    (template,) = (each for each in worker_process.children() if each.name() == TEMPLATE_NAME)
    return template


def install(shop: Project, name: str, code: str) -> str:
    """Add a library, and return its folder."""
    (folder := shop.folder / "site-packages").mkdir(exist_ok=True)
    (folder / f"{name}.py").write_text(code)
    return str(folder)


async def run_doctor(shop: Project) -> list[tuple[str, str]]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "echomq", "doctor", "--json", "--url", shop.url),
        env=environ_without_settings(),
        stdout=asyncio.subprocess.PIPE,
    )
    findings = json.loads((await process.communicate())[0])["checks"]
    return [(each["level"], each["message"]) for each in findings if each["check"] == "processes"]


async def test_safe_import_runs_once_and_its_forks_draw_their_own_numbers(shop: Project) -> None:
    async with shop.start(SAFE) as worker:
        draws = "[random.random(), own.random(), numpy.random.random(), draw_in_sqlite(), uuid.uuid4().hex]"
        first, second = await shop.run_in_new_processes(draws)
        assert [one == other for one, other in zip(first, second, strict=True)] == [False] * 5
        first, second = await shop.run_in_new_processes("[STARTED_AT, seeded.random()]")
        assert first == second == [first[0], random.Random(5).random()]
        assert len(set(await shop.run_together(10))) == 10
        assert (count_imports(worker), count_refusals(worker)) == (1, 0)
        report = await shop.report()
        assert (report.forks_application, report.fork_refusal) == (True, None)
        assert [level for level, _ in await run_doctor(shop)] == ["ok"]


async def test_forks_keep_the_seeds_that_were_chosen(shop: Project) -> None:
    numpy = pytest.importorskip("numpy")
    code = "import numpy; random.seed(3); numpy.random.seed(4); rng = numpy.random.default_rng(2**127)"
    async with shop.start(f"{code}; FIRST = random.random()") as worker:
        reference = random.Random(3)
        expected = [reference.random(), reference.random(), numpy.random.RandomState(4).random()]
        assert await shop.run_in_new_processes("[FIRST, random.random(), numpy.random.random()]") == [expected] * 2
        assert await shop.run("rng.random()") == numpy.random.default_rng(2**127).random()
        assert count_imports(worker) == 1


async def test_forks_reseed_the_numpy_generators_of_a_library(shop: Project) -> None:
    code = "import numpy\ndef draw(new=numpy.random.default_rng(), old=numpy.random.RandomState()):\n"
    code += "    return [new.random(), old.random()]"
    async with shop.start("import library", PYTHONPATH=install(shop, "library", code)) as worker:
        first, second = await shop.run_in_new_processes("library.draw()")
        assert (set(first) & set(second), count_imports(worker)) == (set(), 1)


@pytest.mark.parametrize(
    "code",
    [
        "random.seed(time.time()); numpy.random.seed(int(time.time()))",
        (
            "state = random.getstate(); random.seed(0); random.setstate(state)\n"
            "state = numpy.random.get_state(); numpy.random.seed(0); numpy.random.set_state(state)"
        ),
    ],
    ids=["clock", "temporary"],
)
async def test_forks_do_not_keep_a_seed_that_was_not_meant_to_repeat(shop: Project, code: str) -> None:
    async with shop.start(f"import numpy\n{code}") as worker:
        first, second = await shop.run_in_new_processes("[random.random(), numpy.random.random()]")
        assert (set(first) & set(second), count_imports(worker)) == (set(), 1)


@pytest.mark.parametrize("name", UNSAFE)
async def test_unsafe_import_runs_in_each_process(shop: Project, name: str) -> None:
    code, *parts = UNSAFE[name]
    with socket.create_server(("127.0.0.1", 0)) as database:
        async with shop.start(code, PORT=str(database.getsockname()[1])) as worker:
            assert await shop.run("6 * 7") == 42
            report = await shop.report()
            assert report.forks_application is False
            assert [part for part in parts if part not in (report.fork_refusal or "")] == []
            await worker.wait_for_output("importing", times=2)
            assert count_refusals(worker) == 1
            if name == "thread":
                ((level, message),) = await run_doctor(shop)
                assert (level, HERE in message) == ("note", True)


async def test_flags_override_the_check(shop: Project) -> None:
    async with shop.start("", "--no-preload") as worker:
        await shop.run("0")
        assert (count_imports(worker), count_refusals(worker), (await shop.report()).forks_application) == (2, 0, False)
    async with shop.start(UNSAFE["uuid"][0], "--preload") as worker:
        await shop.run("0")
        assert (count_imports(worker), count_refusals(worker)) == (1, 0)


async def test_library_may_ask_for_entropy_and_keep_a_temporary_directory(shop: Project) -> None:
    code = "import os, tempfile, uuid; ID = uuid.uuid4(), os.getpid(); CACHE = tempfile.TemporaryDirectory(dir='.')"
    async with shop.start("import library", PYTHONPATH=install(shop, "library", code)) as worker:
        assert await shop.run_in_new_processes("os.path.isdir(library.CACHE.name)") == [True, True]
        assert count_imports(worker) == 1
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert not [*shop.folder.glob("tmp*")]


async def test_directory_that_an_exit_hook_deletes_is_not_shared(shop: Project) -> None:
    code = "import atexit, shutil, tempfile; CACHE = tempfile.mkdtemp(dir='.'); atexit.register(shutil.rmtree, CACHE)"
    async with shop.start("import library", PYTHONPATH=install(shop, "library", code)):
        assert await shop.run_in_new_processes("os.path.isdir(library.CACHE)") == [True, True]
        assert HERE in ((await shop.report()).fork_refusal or "")


async def test_installed_application_is_still_the_users_own_code(shop: Project) -> None:
    folder = install(shop, "shop", "")
    shop.write(UNSAFE["uuid"][0], name="site-packages/shop.py")
    async with shop.start(None, PYTHONPATH=folder):
        assert f"site-packages/{HERE}" in ((await shop.report()).fork_refusal or "")


@pytest.mark.parametrize(("taken", "forks"), [("(0, 1, 5)", True), ("range(6)", False)])
async def test_other_tools_may_use_sys_monitoring(shop: Project, taken: str, *, forks: bool) -> None:
    folder = install(shop, "sitecustomize", f"import sys; [sys.monitoring.use_tool_id(n, 'other') for n in {taken}]")
    async with shop.start(PYTHONPATH=folder):
        assert await shop.run("sys.monitoring.get_tool(5)") == "other"
        assert (await shop.report()).forks_application is forks


async def test_connection_that_a_restarted_thread_opens_later_is_not_shared(shop: Project) -> None:
    code = """
    def export():
        global collector
        while not Path("export").exists():
            time.sleep(0.02)
        collector = socket.create_connection(("127.0.0.1", int(os.environ["PORT"])))
        threading.Event().wait()
    def start():
        threading.Thread(target=export, name="exporter", daemon=True).start()
    start()
    os.register_at_fork(after_in_child=start)
    """
    with socket.create_server(("127.0.0.1", 0)) as collector:
        async with shop.start(code, PORT=str(collector.getsockname()[1])) as worker:
            await shop.run_in_new_processes("0")
            assert count_imports(worker) == 1
            template = find_template(worker)
            (shop.folder / "export").touch()
            await until(lambda: template.net_connections("tcp"))
            await shop.run_in_new_processes("0")
            (connection,) = template.net_connections("tcp")
            ports = "[each.laddr.port for each in __import__('psutil').Process().net_connections('tcp')]"
            assert connection.laddr.port not in await shop.run(ports)
            assert (count_imports(worker) > 1, count_refusals(worker)) == (True, 1)


async def test_forks_run_exit_hooks_and_do_not_repeat_the_records_of_the_import(shop: Project) -> None:
    code = """
    import logging.handlers, weakref
    logger = logging.getLogger("audit")
    logger.addHandler(logging.handlers.MemoryHandler(100, target=logging.FileHandler("log")))
    logger.warning("imported")
    atexit.register(logger.warning, "exited")
    weakref.finalize(logger, logger.error, "finalized")
    """
    async with shop.start(code) as worker:
        await shop.run("logger.warning('ran')")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert sorted((shop.folder / "log").read_text().split()) == ["exited", "exited", "finalized", "imported", "ran"]


async def test_forks_run_the_old_code_until_usr2_which_checks_again(shop: Project) -> None:
    async def is_serving(version: int, *, forks: bool) -> bool:
        return (await shop.report()).forks_application is forks and await shop.run("VERSION") == version

    async with shop.start("VERSION = 1") as worker:
        shop.write(f"VERSION = 2; {UNSAFE['pipe'][0]}")
        assert len(set(await shop.run_together(3))) == 3
        assert await shop.run_in_new_processes("VERSION") == [1, 1]
        worker.signal(signal.SIGUSR2)
        await eventually(lambda: is_serving(2, forks=False))
        shop.write("VERSION = 3")
        worker.signal(signal.SIGUSR2)
        await eventually(lambda: is_serving(3, forks=True))


async def test_killing_the_template_costs_no_job(shop: Project) -> None:
    async with shop.start() as worker:
        job = await shop.enqueue("[print('running'), [time.sleep(0.02) for _ in iter(Path('go').exists, True)], 1][2]")
        await worker.wait_for_output("running")
        find_template(worker).kill()
        await worker.wait_for_log(") started", times=2)
        assert len(set(await shop.run_in_new_processes("os.getpid()"))) == 2
        (shop.folder / "go").touch()
        assert await job.aresult(timeout=60) == 1
        assert ((await shop.report()).forks_application, count_imports(worker)) == (True, 2)


async def test_preload_refuses_an_import_that_has_opened_a_gpu(shop: Project) -> None:
    shop.write(f"{GPU}device = open('gpu', 'w')")
    async with shop.launch("--preload") as worker:
        assert await worker.exit_code() == 2
    assert os.fspath(shop.folder / "gpu") in worker.log[-1]
