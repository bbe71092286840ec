"""`EchoMQ.discover`."""

import importlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from echomq import EchoMQ
from echomq._utils.errors import InvalidAppError
from echomq.errors import InvalidOptionError
from echomq.supervisor.worker_process.loader import load_app
from echomq.testing import memory_app

TASK = "from mall.app import app\n@app.task\ndef send(): ...\n"
NOT_IMPORTED = "raise AssertionError"


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    yield tmp_path / "mall"
    for name in [name for name in sys.modules if name.partition(".")[0] == "mall"]:
        del sys.modules[name]


def write_project(root: Path, arguments: str, files: dict[str, str]) -> None:
    app = f"from echomq import EchoMQ\napp = EchoMQ('valkey://127.0.0.1:1')\napp.discover({arguments})\n"
    for name, text in {"app.py": app, **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        for directory in Path(name).parents:
            (root / directory / "__init__.py").touch()
        (root / name).write_text(text)


def test_imports_task_modules_at_any_depth_and_nothing_else(root: Path) -> None:
    tasks = ["tasks.py", "mail/tasks.py", "plugins/sms/tasks/__init__.py", "plugins/sms/tasks/bulk.py"]
    others = ["mail/views.py", "admin/__init__.py", "tests/tasks.py", "plugins/sms/tasks/test_bulk.py"]
    write_project(root, "'mall'", dict.fromkeys(tasks, TASK) | dict.fromkeys(others, NOT_IMPORTED))

    assert load_app("mall.app:app").registry.names == {
        "mall.tasks.send",
        "mall.mail.tasks.send",
        "mall.plugins.sms.tasks.send",
        "mall.plugins.sms.tasks.bulk.send",
    }


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("'mall', module='jobs'", {"mall.a.jobs.send"}),
        ("'mall.a', module=None", {"mall.a.jobs.send", "mall.a.other.send"}),
        ("'mall.a.other', 'mall.b'", {"mall.a.other.send", "mall.b.tasks.send"}),
    ],
)
def test_selects_modules(root: Path, arguments: str, expected: set[str]) -> None:
    files = dict.fromkeys(["a/jobs.py", "a/other.py", "b/tasks.py"], TASK)
    write_project(root, arguments, {**files, "a/__main__.py": NOT_IMPORTED})

    assert load_app("mall.app:app").registry.names == expected


def test_task_module_can_be_imported_first_and_by_other_task_modules(root: Path) -> None:
    importer = "from mall.mail.tasks import send as mail\n" + TASK
    write_project(root, "'mall'", {"mail/tasks.py": TASK, "billing/tasks.py": importer})
    app = importlib.import_module("mall.mail.tasks").app

    with memory_app(app):
        assert len(app.registry) == 2


@pytest.mark.parametrize(
    ("arguments", "text", "expected"),
    [
        ("'mall'", "import no_such_library", "no_such_library"),
        ("'mall'", "from mall.app import nothing", "nothing"),
        ("'mall'", "def broken(:", "SyntaxError"),
        ("'mall.typo'", TASK, "mall.typo"),
    ],
)
def test_import_errors_are_reported(root: Path, arguments: str, text: str, expected: str) -> None:
    write_project(root, arguments, {"mail/tasks.py": text})

    for _ in range(2):  # A failure is not forgotten.
        with pytest.raises(InvalidAppError, match=expected):
            load_app("mall.app:app")


@pytest.mark.slow
def test_running_script_is_not_imported_again(root: Path) -> None:
    script = TASK + "app.registry.load()\nprint(*sorted(app.registry.names))\n"
    write_project(root, "'mall'", {"tasks.py": script, "mail/tasks.py": TASK})

    output = subprocess.check_output([sys.executable, "-m", "mall.tasks"], text=True)
    assert output == "mall.mail.tasks.send mall.tasks.send\n"


@pytest.mark.parametrize("package", [["shop"], "shop/mail", ".mail", ""])
def test_rejects_invalid_import_path(package: Any) -> None:
    with pytest.raises(InvalidOptionError):
        EchoMQ().discover(package)
