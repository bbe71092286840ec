"""What is said when the application cannot be found, or is none."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq.errors import InvalidAppError, InvalidOptionError
from echomq.worker.runtime.loader import check_queues, load_app

BARE = "from echomq import EchoMQ\napp = EchoMQ('valkey://x')\n"
FILES = {
    "good.py": f"{BARE}other = 3\n@app.task(queue='mail')\ndef f() -> None: ...\n",
    "bare.py": BARE,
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
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield tmp_path
    for name in ("good", "bare", "pack", "pack.tasks"):
        sys.modules.pop(name, None)


def test_an_application_is_found_in_the_current_directory_however_deep_it_lies() -> None:
    assert load_app("good:app") is load_app("pack.tasks:app") is load_app("pack.tasks:Box.inner")


@pytest.mark.parametrize(
    ("place", "words"),
    [
        ("good", "names a module alone: name the application in it too (did you mean good:app?)"),
        ("good:", "names a module alone"),
        ("good:ap", "good has no ap (did you mean good:app?)"),
        ("good:other", "other is of the type int and no EchoMQ (did you mean good:app?)"),
        ("pack", "the modules of this package are tasks"),
        ("pack:app", "pack has no app; the modules of this package are tasks"),
        ("nowhere:app", "there is no module nowhere"),
        ("pack.nowhere:app", "there is no module pack.nowhere"),
        ("good.py:app", "there is no module good.py (did you mean good:app?)"),
        ("good.py", "there is no module good.py (did you mean good:app?)"),
        ("good.app", "there is no module good.app (did you mean good:app?)"),
        ("pack.tasks.app", "there is no module pack.tasks.app (did you mean pack.tasks:app?)"),
        ("pack.task:app", "there is no module pack.task; the modules of this package are tasks"),
        ("good.nowhere.app", "there is no module good.nowhere"),
        ("../good:app", "its module is no name"),
        ("bare:app", "it has no tasks"),
        ("needs:app", "importing it failed, as shown above: ModuleNotFoundError: No module named 'not_there_at_all'"),
        ("breaks:app", "importing it failed, as shown above: ZeroDivisionError"),
        ("leaves:app", "leaves.py:2, `sys.exit(0)`"),
        ("typo:app", "importing it failed, as shown above: SyntaxError"),
    ],
)
def test_what_is_wrong_is_a_sentence(place: str, words: str) -> None:
    with pytest.raises(InvalidAppError) as caught:
        load_app(place)
    assert words in str(caught.value)
    assert caught.value.target == place


def test_of_an_error_in_the_module_only_its_own_part_of_the_traceback_is_shown(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(InvalidAppError):
        load_app("breaks:app")
    shown = capsys.readouterr().err
    assert 'breaks.py", line 1' in shown
    assert shown.count("File ") == 1


@pytest.mark.parametrize(
    ("place", "words"),
    [
        ("schemeless:app", "schemeless.py:2, `app = EchoMQ()`: ECHOMQ_URL='localhost:6379' is not possible: "),
        ("misdeclared:app", "misdeclared.py:4, `@app.task(retries=3)`: a task has no option `retries`: "),
    ],
)
def test_what_echomq_finds_in_the_module_is_a_sentence_with_the_line_and_no_traceback(
    place: str, words: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ECHOMQ_URL", "localhost:6379")
    with pytest.raises(InvalidAppError) as caught:
        load_app(place)
    assert "importing it failed at " in str(caught.value)
    assert words in str(caught.value)
    assert capsys.readouterr().err == ""


def test_a_queue_of_no_task_is_refused() -> None:
    app = load_app("good:app")
    check_queues(app, ["mail"])
    with pytest.raises(InvalidOptionError, match=r"allowed is the queues of its tasks, mail \(did you mean mail\?\)"):
        check_queues(app, ["mial"])
