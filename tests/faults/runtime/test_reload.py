"""`echomq worker --reload`."""

import asyncio
import signal
from pathlib import Path
from types import ModuleType

import pytest

from tests.faults.runtime.helpers import start_default_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

APP = """
import os
import settings
from echomq import EchoMQ

app = EchoMQ()
if hasattr(settings, "lifespan"):
    app.lifespan(settings.lifespan)

@app.task(name="greet", queue="mail")
def greet(name: str) -> None:
    os.write(1, f"{settings.PREFIX} {name}\\n".encode())
"""


@pytest.fixture
def settings(tmp_path: Path) -> Path:
    """The path of a module that the application in `tmp_path` imports."""
    (tmp_path / "watched.py").write_text(APP)
    return tmp_path / "settings.py"


@pytest.mark.smoke
async def test_restarts_when_module_changes(server: RealServer, shop: ModuleType, settings: Path) -> None:
    await asyncio.to_thread(settings.write_text, "PREFIX = 'hello'\n")
    async with start_default_worker(
        server.url, "--reload", app="watched:app", cwd=settings.parent, PYTHONDONTWRITEBYTECODE=""
    ) as worker:
        await shop.greet.aenqueue("Ada")
        await worker.wait_for_output("hello Ada")

        # The same size and possibly the same second, which a bytecode cache would miss.
        await asyncio.to_thread(settings.write_text, "PREFIX = 'salve'\n")
        await worker.wait_for_log("settings.py changed; reloading")
        await worker.wait_for_log(") started", times=2)
        await shop.greet.aenqueue("Cato")
        await worker.wait_for_output("salve Cato")

        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("PREFIX = \n", "SyntaxError"),
        ("async def lifespan():\n    raise RuntimeError('no database'); yield\n", "no database"),
    ],
)
@pytest.mark.sample(1)
async def test_waits_for_broken_code_to_be_fixed(
    server: RealServer, shop: ModuleType, settings: Path, source: str, error: str
) -> None:
    await asyncio.to_thread(settings.write_text, source)
    async with start_default_worker(server.url, "--reload", app="watched:app", cwd=settings.parent) as worker:
        await worker.wait_for_log(error)
        await worker.wait_for_log("waiting for a code change")

        await asyncio.to_thread(settings.write_text, "PREFIX = 'hello'\n")
        await shop.greet.aenqueue("Ada")
        await worker.wait_for_output("hello Ada")

        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
