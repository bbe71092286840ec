"""Code that changes under a running command: it starts anew, also from code that cannot run at first."""

import os
import signal
from pathlib import Path
from types import ModuleType

import pytest

from echomq.worker.runtime.reload import CodeFiles
from tests.faults.runtime.helpers import start_worker
from tests.support.servers import RealServer

APP = """
import os
from echomq import EchoMQ
from words import WORD
app = EchoMQ()

@app.task(queue="mail")
async def greet(name: str) -> None:
    os.write(1, f"{WORD} {name}\\n".encode())
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "watched.py").write_text(APP)
    (tmp_path / "words.py").write_text("WORD = 'hello'\n")
    return tmp_path


def path_of_this_program() -> str:
    return os.environ.get("PYTHONPATH", "")


async def test_a_change_of_a_module_starts_the_processes_anew(
    server: RealServer, shop: ModuleType, folder: Path
) -> None:
    async with start_worker(
        server.url, "--watch", app="watched:app", cwd=folder, PYTHONPATH=path_of_this_program()
    ) as worker:
        await shop.greet.enqueue("Ada")
        await worker.wait_for_output("hello Ada")
        await worker.wait_for_log("files of code are watched")
        (folder / "words.py").write_text("WORD = 'salve'\n")  # as long as before, and perhaps in the same second
        await worker.wait_for_log("words.py has changed: the processes start anew")
        await worker.wait_for_log("was started", times=2)
        await shop.greet.enqueue("Cato")
        await worker.wait_for_output("salve Cato")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0


@pytest.mark.parametrize(
    ("broken", "error"),
    [
        ("WORD = \n", "SyntaxError"),
        ("WORD = 'never,'\nasync def down():\n    raise RuntimeError('no database'); yield\n", "no database"),
    ],
)
async def test_code_that_cannot_run_is_waited_for_until_it_can(
    server: RealServer, shop: ModuleType, folder: Path, broken: str, error: str
) -> None:
    (folder / "watched.py").write_text(f"{APP}\nimport words\nif hasattr(words, 'down'): app.lifespan(words.down)\n")
    (folder / "words.py").write_text(broken)
    async with start_worker(
        server.url, "--watch", app="watched:app", cwd=folder, PYTHONPATH=path_of_this_program()
    ) as worker:
        await worker.wait_for_log(error)
        await worker.wait_for_log("another one takes its place when the code changes")
        (folder / "words.py").write_text("WORD = 'at last,'\n")
        await shop.greet.enqueue("Ada")
        await worker.wait_for_output("at last, Ada")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0


def test_files_that_change_come_and_go_are_seen_once(tmp_path: Path) -> None:
    there, missing = tmp_path / "a.py", tmp_path / "b.py"
    there.write_text("1")
    files = CodeFiles()
    files.add([str(there), str(missing)])
    assert files.changed() == []
    there.write_text("12")
    missing.write_text("1")
    assert files.changed() == [str(there), str(missing)]
    assert files.changed() == []
    there.unlink()
    assert files.changed() == [str(there)]
