"""Loading the application, and the errors reported when that fails."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq._utils.errors import InvalidAppError
from echomq.supervisor.worker_process.loader import check_queues, load_app

BARE = "from echomq import EchoMQ\napp = EchoMQ('valkey://x')\n"
FILES = {
    "good.py": f"{BARE}other = 3\n@app.task(queue='mail')\ndef f() -> None: ...\n",
    "bare.py": BARE,
    "foreign.py": "app = type('Celery', (), {'__module__': 'celery.app.base'})()\n",
    "needs.py": "import not_there_at_all\n",
    "breaks.py": "1 / 0\n",
    "leaves.py": "import sys\nsys.exit(0)\n",
    "typo.py": "def f(:\n",
    "schemeless.py": "from echomq import EchoMQ\napp = EchoMQ()\n",
    "misdeclared.py": f"{BARE}\n@app.task(retries=3)\ndef f() -> None: ...\n",
    "pack/__init__.py": "",
    "pack/tasks.py": "from good import app\nclass Box: inner = app\n",
}


@pytest.fixture(autouse=True)
def project_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield tmp_path
    for name in ("good", "bare", "foreign", "pack", "pack.tasks"):
        sys.modules.pop(name, None)


def test_loads_nested_modules_and_attributes_from_current_directory() -> None:
    assert load_app("good:app") is load_app("pack.tasks:app") is load_app("pack.tasks:Box.inner")


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("good", "expected module:attribute (did you mean good:app?)"),
        ("good:", "expected module:attribute"),
        ("good:ap", "good has no attribute ap (did you mean good:app?)"),
        ("good:other", "expected an EchoMQ instance, got int (did you mean good:app?)"),
        ("pack", "(submodules: tasks)"),
        ("pack:app", "pack has no attribute app (submodules: tasks)"),
        ("nowhere:app", "no module named nowhere"),
        ("pack.nowhere:app", "no module named pack.nowhere"),
        ("good.py:app", "no module named good.py (did you mean good:app?)"),
        ("good.py", "no module named good.py (did you mean good:app?)"),
        ("good.app", "no module named good.app (did you mean good:app?)"),
        ("pack.tasks.app", "no module named pack.tasks.app (did you mean pack.tasks:app?)"),
        ("pack.task:app", "no module named pack.task (submodules: tasks)"),
        ("good.nowhere.app", "no module named good.nowhere"),
        ("../good:app", "expected an import path"),
        ("bare:app", "it has no tasks"),
        ("foreign:app", "celery -A foreign:app worker"),
        ("needs:app", "import failed: ModuleNotFoundError: No module named 'not_there_at_all'"),
        ("breaks:app", "import failed: ZeroDivisionError"),
        ("leaves:app", "leaves.py:2, `sys.exit(0)`"),
        ("typo:app", "import failed: SyntaxError"),
    ],
)
def test_explains_invalid_target(target: str, message: str) -> None:
    with pytest.raises(InvalidAppError) as caught:
        load_app(target)
    assert message in str(caught.value)
    assert caught.value.target == target


def test_import_traceback_only_contains_user_frames(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(InvalidAppError):
        load_app("breaks:app")
    stderr = capsys.readouterr().err
    assert 'breaks.py", line 1' in stderr
    assert stderr.count("File ") == 1


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("schemeless:app", "schemeless.py:2, `app = EchoMQ()`: Invalid ECHOMQ_URL"),
        ("misdeclared:app", "misdeclared.py:4, `@app.task(retries=3)`: "),
    ],
)
def test_validation_error_shows_source_line_instead_of_traceback(
    target: str, message: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ECHOMQ_URL", "localhost:6379")
    with pytest.raises(InvalidAppError) as caught:
        load_app(target)
    assert "import failed at " in str(caught.value)
    assert message in str(caught.value)
    assert capsys.readouterr().err == ""


def test_warns_about_queue_that_no_task_declares(caplog: pytest.LogCaptureFixture) -> None:
    app = load_app("good:app")
    check_queues(app, ["mail"])
    assert not caplog.records
    check_queues(app, ["mial"])
    [record] = caplog.records
    assert record.levelname == "WARNING"
    assert "mial (did you mean mail?)" in record.getMessage()
