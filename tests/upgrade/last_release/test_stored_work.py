"""The last release leaves work unfinished, and the current code finishes it. Both run the release's programs."""

import contextlib
import re
import shutil
import sqlite3
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.servers import valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until
from tests.upgrade.last_release.release import NEW, OLD, SOURCE, environment, run, running
from tests.upgrade.last_release.steps import broken_until, quote

pytestmark = pytest.mark.slow

APPLICATION = SOURCE / "tests/upgrade/application.py"
CREATE_TABLE = """
import pathlib, sys, application
created = application.Application(pathlib.Path(sys.argv[1]), "unix:///unused", is_encrypted=False)
created.outbox.create(created.engine)
"""
# The server is down, so only the outbox has this work.
ENQUEUE_DURING_OUTAGE = """
import json, pathlib, sys, application
directory = pathlib.Path(sys.argv[1])
cut_off = application.Application(directory, f"unix://{directory}/down", is_encrypted=sys.argv[2] == "encrypted")
cut_off.expected = json.loads((directory / "expected.json").read_text())
add = cut_off.tasks["add"]
with application.Session(cut_off.engine) as session, session.begin():
    cut_off.enqueue("unsent job", "unsent", "echo", "unsent")
    cut_off._submit("unsent workflow", 7, application.chain(add.node(1, 2), add.node(4)))
(directory / "expected.json").write_text(json.dumps(cut_off.expected))
"""


@contextlib.contextmanager
def background_worker(python: Path, *arguments: str) -> Iterator[None]:
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([python, APPLICATION, "work", *arguments], env=environment(python), **pipes) as worker:
        assert worker.stdout is not None
        assert worker.stdout.readline(), "a worker did not start"
        yield
        assert worker.poll() is None, "a worker has crashed"


@pytest.mark.parametrize("is_together", [False, True], ids=["in turn", "together"])
@pytest.mark.parametrize(("first", "second"), [(OLD, NEW), (NEW, OLD)], ids=["forward", "back"])
def test_server_and_sqlalchemy_outbox(first: Path, second: Path, is_together: bool, tmp_path: Path) -> None:
    """If the workers of both releases run together, the data is encrypted too."""
    encryption = "encrypted" if is_together else "plain"
    run(OLD, "-c", CREATE_TABLE, tmp_path, cwd=APPLICATION.parent)
    with valkey_server() as server, contextlib.ExitStack() as workers:
        arguments = server.url, str(tmp_path), encryption
        for python in (first, second) if is_together else ():
            workers.enter_context(background_worker(python, *arguments))
        run(first, APPLICATION, "start", *arguments)
        run(first, "-c", ENQUEUE_DURING_OUTAGE, tmp_path, encryption, cwd=APPLICATION.parent)

        run(second, APPLICATION, "finish", *arguments)

    assert (tmp_path / "notes.txt").read_text("utf-8").splitlines().count("unsent") == 1


def count_rows(shop: Path, table: str) -> int:
    with contextlib.closing(sqlite3.connect(shop / "db.sqlite3", timeout=WAIT_TIMEOUT_S)) as database:
        return int(database.execute(f"SELECT count(*) FROM {table}").fetchone()[0])


@pytest.mark.parametrize("has_outbox", [True, False], ids=["with the outbox app", "without"])
def test_django_shop_is_upgraded_in_the_documented_order(has_outbox: bool, tmp_path: Path) -> None:
    shop = shutil.copytree(SOURCE / "examples/django_shop", tmp_path / "shop")
    if has_outbox:
        with (shop / "config/settings.py").open("a", encoding="utf-8") as settings:
            settings.write('INSTALLED_APPS += ["echomq.contrib.django.outbox"]\n')
    down = f"unix://{tmp_path}/down"

    def manage(python: Path, url: str, command: str) -> None:
        run(python, "manage.py", *command.split(), cwd=shop, ECHOMQ_URL=url)

    with valkey_server() as server:
        old_url = down if has_outbox else server.url
        manage(OLD, server.url, "migrate")
        manage(OLD, old_url, "place_orders 2")
        manage(NEW, server.url, "migrate")
        manage(OLD, old_url, "place_orders 1")
        assert count_rows(shop, "echomq_outbox") == (3 if has_outbox else 0)

        with running(NEW, "manage.py", "echomq", "worker", cwd=shop, ECHOMQ_URL=server.url):
            manage(OLD, server.url, "place_orders 1")
            manage(NEW, down, "place_orders 1")
            wait_until(lambda: (count_rows(shop, "shop_receipt"), count_rows(shop, "echomq_outbox")) == (5, 0))


def test_embedded_folder(tmp_path: Path) -> None:
    step, worker = "Open the old embedded folder", ("-m", "echomq", "worker", "tasks:app")
    [tasks] = re.findall(r"^```python\n(# tasks.py\n.*?)^```", (SOURCE / "README.md").read_text("utf-8"), re.S | re.M)
    (tmp_path / "tasks.py").write_text(tasks, "utf-8")
    user = {"HOME": str(tmp_path), "XDG_STATE_HOME": ""}
    ids = run(
        OLD, "-c", "from tasks import add; print(*(add.enqueue(n, n).job_id for n in range(3)))", cwd=tmp_path, **user
    )
    read = ("-c", f"from tasks import add; print(*(add.handle(each).result(timeout=60) for each in {ids.split()}))")

    with running(NEW, *worker, cwd=tmp_path, **user), broken_until(step, "ResultNotFoundError"):
        run(NEW, *read, cwd=tmp_path, **user)

    name, folder = quote(step, "ECHOMQ_HOME=~/.local/state/echomq").replace("~", str(tmp_path)).split("=")
    # Once the old server has stopped, only the folder has the jobs.
    wait_until(lambda: not any(each.info["cwd"] == folder for each in psutil.process_iter(["cwd"])))
    with running(NEW, *worker, cwd=tmp_path, **user, **{name: folder}):
        assert run(NEW, *read, cwd=tmp_path, **user, **{name: folder}) == "0 2 4\n"
