"""Each release leaves work for the current code to finish, and the other way round. Both run the release's programs."""

import contextlib
import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.servers import valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until
from tests.upgrade.last_release.release import FIRST, LAST, NEW, RELEASES, Release, environment, run, running

pytestmark = pytest.mark.slow

each_release = pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.version)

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
def background_worker(python: Path, application: Path, *arguments: str) -> Iterator[None]:
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([python, application, "work", *arguments], env=environment(python), **pipes) as worker:
        assert worker.stdout is not None
        assert worker.stdout.readline(), "a worker did not start"
        yield
        assert worker.poll() is None, "a worker has crashed"


def count_rows(path: Path, table: str) -> int:
    with contextlib.closing(sqlite3.connect(path, timeout=WAIT_TIMEOUT_S)) as database:
        return int(database.execute(f"SELECT count(*) FROM {table}").fetchone()[0])


@pytest.mark.parametrize("is_together", [False, True], ids=["in turn", "together"])
@pytest.mark.parametrize("is_rollback", [False, True], ids=["forward", "back"])
@each_release
def test_server_and_sqlalchemy_outbox(release: Release, is_rollback: bool, is_together: bool, tmp_path: Path) -> None:
    """If the workers of both releases run together, the data is encrypted too."""
    first, second = (NEW, release.python) if is_rollback else (release.python, NEW)
    application, encryption = release.source / "tests/upgrade/application.py", "encrypted" if is_together else "plain"
    run(release.python, "-c", CREATE_TABLE, tmp_path, cwd=application.parent)
    with valkey_server() as server, contextlib.ExitStack() as workers:
        arguments = server.url, str(tmp_path), encryption
        for python in (first, second) if is_together else ():
            workers.enter_context(background_worker(python, application, *arguments))
        run(first, application, "start", *arguments)
        run(first, "-c", ENQUEUE_DURING_OUTAGE, tmp_path, encryption, cwd=application.parent)
        if not is_together:  # No relay is running, so only `second` can send the job and the workflow.
            assert count_rows(tmp_path / "outbox.db", "echomq_outbox") >= 2

        run(second, application, "finish", *arguments)

    assert (tmp_path / "notes.txt").read_text("utf-8").splitlines().count("unsent") == 1


class Shop:
    """A copy of a release's `examples/django_shop`, in which each order gets a receipt from a job."""

    def __init__(self, release: Release, directory: Path) -> None:
        self.directory = shutil.copytree(release.source / "examples/django_shop", directory / "shop")
        self.down_url = f"unix://{directory}/down"

    def manage(self, python: Path, url: str, command: str) -> None:
        run(python, "manage.py", *command.split(), cwd=self.directory, ECHOMQ_URL=url)

    def worker(self, python: Path, url: str) -> contextlib.AbstractContextManager[None]:
        # `manage.py` would put the shared packages, and with them the current echomq, ahead of a release's own.
        direct = "-m", "echomq", "worker", "echomq.contrib.django.worker:app"
        command = ("manage.py", "echomq", "worker") if python == NEW else direct
        return running(python, *command, cwd=self.directory, ECHOMQ_URL=url, DJANGO_SETTINGS_MODULE="config.settings")

    def count(self, table: str) -> int:
        return count_rows(self.directory / "db.sqlite3", table)

    def wait_for_receipts(self, count: int) -> None:
        wait_until(lambda: (self.count("shop_receipt"), self.count("echomq_outbox")) == (count, 0))


@pytest.mark.parametrize(
    ("release", "has_outbox"),
    [
        pytest.param(FIRST, False, id=f"{FIRST.version} without the outbox app"),
        *(pytest.param(release, True, id=release.version) for release in RELEASES),
    ],
)
def test_django_shop_is_upgraded_in_the_documented_order(release: Release, has_outbox: bool, tmp_path: Path) -> None:
    shop, old = Shop(release, tmp_path), release.python
    if has_outbox and release == FIRST:  # Later releases have an outbox by default.
        with (shop.directory / "config/settings.py").open("a", encoding="utf-8") as settings:
            settings.write('INSTALLED_APPS += ["echomq.contrib.django.outbox"]\n')

    with valkey_server() as server:
        old_url = shop.down_url if has_outbox else server.url
        shop.manage(old, server.url, "migrate")
        shop.manage(old, old_url, "place_orders 2")
        shop.manage(NEW, server.url, "migrate")
        shop.manage(old, old_url, "place_orders 1")
        assert shop.count("echomq_outbox") == (3 if has_outbox else 0)
        shop.manage(NEW, shop.down_url, "place_orders 1")

        (tmp_path / "down").symlink_to(server.unix_path)  # The outage ends.
        with shop.worker(NEW, shop.down_url):
            shop.manage(old, server.url, "place_orders 1")
            shop.wait_for_receipts(5)


def test_last_release_relays_the_django_outbox_after_a_rollback(tmp_path: Path) -> None:
    shop = Shop(LAST, tmp_path)
    with valkey_server() as server:
        shop.manage(NEW, server.url, "migrate")
        shop.manage(NEW, shop.down_url, "place_orders 2")
        assert shop.count("echomq_outbox") == 2

        with shop.worker(LAST.python, server.url):
            shop.wait_for_receipts(2)


@each_release
def test_embedded_folder(release: Release, tmp_path: Path) -> None:
    readme = (release.source / "README.md").read_text("utf-8")
    [tasks] = re.findall(r"^```python\n(# tasks.py\n.*?)^```", readme, re.DOTALL | re.MULTILINE)
    (tmp_path / "tasks.py").write_text(tasks, "utf-8")
    user = {"HOME": str(tmp_path), "XDG_STATE_HOME": ""}
    # The default folder depends on the virtual environment, which stays the same when a user upgrades.
    enqueue = f"import sys; sys.prefix = {sys.prefix!r}\n"
    enqueue += "from tasks import add; print(*(add.enqueue(n, n).job_id for n in range(3)))"
    ids = run(release.python, "-c", enqueue, cwd=tmp_path, ECHOMQ_EMBEDDED="1", **user).split()

    # Once the old server has stopped, only the folder has the jobs.
    state = tmp_path / ".local/state/echomq"
    wait_until(
        lambda: not any(Path(each.info["cwd"] or "").is_relative_to(state) for each in psutil.process_iter(["cwd"]))
    )
    if release == FIRST:  # It had one folder for all environments. The changelog says how to open that folder.
        user["ECHOMQ_HOME"] = str(state)
    read = f"from tasks import add; print(*(add.handle(each).result(timeout=60) for each in {ids}))"
    with running(NEW, "-m", "echomq", "worker", "tasks:app", cwd=tmp_path, **user):
        assert run(NEW, "-c", read, cwd=tmp_path, **user) == "0 2 4\n"
