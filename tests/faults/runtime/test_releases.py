"""A worker that runs in a symlinked release folder."""

import signal
import site
import sysconfig
import venv
from pathlib import Path

import pytest

from echomq import EchoMQ
from tests.faults.runtime.helpers import start_default_worker
from tests.support.servers import RealServer
from tests.support.workers import eventually

pytestmark = pytest.mark.slow

APP = """
import os, sys, time
from pathlib import Path
from echomq import EchoMQ

app = EchoMQ()

def describe() -> list[str]:
    import library, local, on_path
    places = [__file__, local.__file__, on_path.__file__, library.__file__, sys.executable]
    return [*places, os.getcwd(), os.environ["PWD"]]

@app.task(name="in_thread")
def in_thread(gate: str) -> list[str]:
    os.write(1, b"waiting\\n")
    while not Path(gate).exists():
        time.sleep(0.01)
    return describe()

@app.task(name="in_process", executor="process")
def in_process() -> list[str]:
    return describe()
"""


def create_release(folder: Path) -> None:
    venv.create(folder / ".venv", symlinks=True)
    libraries = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder / ".venv")}))
    (libraries / "tests.pth").write_text(f"import site; site.addsitedir({site.getsitepackages()[0]!r})")
    for module in (libraries / "library.py", folder / "app/local.py", folder / "src/on_path.py"):
        module.parent.mkdir(exist_ok=True)
        module.touch()
    (folder / "app/released.py").write_text(APP)


def switch(link: Path, folder: Path) -> None:
    link.unlink(missing_ok=True)
    link.symlink_to(folder)


@pytest.mark.parametrize("spelling", ["current", "1"])
@pytest.mark.sample(1)
async def test_new_processes_follow_the_link_and_running_ones_do_not(
    server: RealServer, tmp_path: Path, spelling: str
) -> None:
    server.execute("FLUSHALL")
    current, gate, releases = tmp_path / "current", tmp_path / "gate", [tmp_path / "1", tmp_path / "2"]
    for folder in releases:
        create_release(folder)
    switch(current, releases[0])
    app = EchoMQ(server.url)

    @app.task(name="in_thread")
    def in_thread(gate: str) -> list[str]:
        raise NotImplementedError

    @app.task(name="in_process")
    def in_process() -> list[str]:
        raise NotImplementedError

    def releases_of(paths: list[str]) -> set[str]:
        return {Path(path).relative_to(tmp_path).parts[0] for path in paths}

    async def has_old_process_stopped_fetching() -> bool:
        return any(each.state in ("draining", "stopping") for each in await app.ainspector().workers())

    async with (
        app,
        start_default_worker(
            server.url,
            app="released:app",
            cwd=current / "app",
            python=str(tmp_path / spelling / ".venv/bin/python"),
            PWD=str(current / "app"),
            PYTHONPATH=str(tmp_path / spelling / "src"),
        ) as worker,
    ):
        running = await in_thread.aenqueue(str(gate))
        await worker.wait_for_output("waiting")
        switch(current, releases[1])
        assert releases_of(await (await in_process.aenqueue()).aresult(60)) == {"1"}

        worker.signal(signal.SIGUSR2)
        await worker.wait_for_log(") started", times=2)
        await eventually(has_old_process_stopped_fetching)
        for job in (await in_thread.aenqueue(str(tmp_path)), await in_process.aenqueue()):
            assert releases_of(await job.aresult(60)) == {"2"}
        gate.touch()
        assert releases_of(await running.aresult(60)) == {"1"}
