"""Default task names and aliases."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.errors import InvalidOptionError, InvalidTaskError, UnknownTaskError, ValidationError
from tests.unit.engine.tasks.helpers import make_app

SCRIPT = """
from echomq import EchoMQ

@EchoMQ().task
def send(): ...

print(send.name)
"""


def send() -> None: ...


def test_functions_with_the_same_name_in_different_modules_coexist() -> None:
    app = make_app()
    for module in ("shop.mail.tasks", "shop.sms.tasks"):
        exec("@app.task\ndef send(): ...", {"__name__": module, "app": app})

    assert [task.name for task in app.registry] == ["shop.mail.tasks.send", "shop.sms.tasks.send"]


def test_name_omits_enclosing_functions_but_not_classes() -> None:
    app = make_app()

    @app.task
    def local() -> None: ...

    class Mail:
        @staticmethod
        @app.task
        def send() -> None: ...

    assert app.registry.names == {f"{__name__}.local", f"{__name__}.Mail.send"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("directory", "arguments", "expected"),
    [
        (".", ["shop/mail/tasks.py"], "shop.mail.tasks.send"),
        (".", ["-m", "shop.mail.tasks"], "shop.mail.tasks.send"),
        (".", ["-c", "import runpy; runpy.run_path('shop/mail/tasks.py', {}, '__mp_main__')"], "shop.mail.tasks.send"),
        ("shop/mail", ["tasks.py"], "tasks.send"),
        (".", ["scripts/my jobs.py"], "my_jobs.send"),
        (".", ["-m", "scripts.my jobs"], "scripts.my_jobs.send"),
        (".", ["-c", SCRIPT], "send"),
    ],
    ids=["path", "module", "multiprocessing", "current-directory", "no-package", "namespace-package", "no-file"],
)
def test_script_has_the_name_it_would_be_imported_by(
    tmp_path: Path, directory: str, arguments: list[str], expected: str
) -> None:
    files = {"shop/__init__.py": "", "shop/mail/__init__.py": "", "shop/mail/tasks.py": SCRIPT}
    for name, text in {**files, "scripts/my jobs.py": SCRIPT}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)

    assert subprocess.check_output([sys.executable, *arguments], cwd=tmp_path / directory, text=True) == f"{expected}\n"


def test_default_name_that_is_too_long_asks_for_an_explicit_name() -> None:
    with pytest.raises(InvalidTaskError, match="`name=`"):
        exec("@app.task\ndef send(): ...", {"__name__": "m" * 124, "app": make_app()})


def test_job_enqueued_under_an_alias_resolves_to_the_task() -> None:
    app = make_app()
    task = app.task(aliases=["old.send", "send"])(send)

    for name in (b"old.send", b"send"):
        assert app.registry.decode(b'{"task":"%b"}' % name).definition is task.definition
    assert list(app.registry) == [task]
    assert task.name.encode() in task.message().payload()


@pytest.mark.parametrize("options", [{"name": "old"}, {"name": "b", "aliases": ["old"]}, {"aliases": ["free", "a"]}])
def test_names_and_aliases_must_be_unique(options: dict[str, Any]) -> None:
    app = make_app()
    app.task(name="a", aliases=["old"])(send)

    with pytest.raises(InvalidTaskError):
        app.task(**options)(send)
    assert app.registry.names == {"a", "old"}


@pytest.mark.parametrize("aliases", ["old.send", ["a b"], [1], None])
def test_rejects_invalid_aliases(aliases: Any) -> None:
    with pytest.raises(InvalidOptionError):
        make_app().task(aliases=aliases)(send)


@pytest.mark.parametrize("options", [{"name": "a b"}, {"name": send}, {"queue": ""}, {"version": 0}])
def test_rejects_invalid_reference(options: dict[str, Any]) -> None:
    with pytest.raises(ValidationError):
        EchoMQ().task_by_name(**{"name": "mail.send", **options})


def test_unknown_task_error_names_a_task_that_may_have_moved() -> None:
    app = make_app()
    task = app.task(send)

    with pytest.raises(UnknownTaskError, match=f"`aliases` of {task.name}"):
        app.registry.get("old.module.send")
