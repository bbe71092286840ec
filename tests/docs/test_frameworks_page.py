"""The programs of docs/frameworks.md work together: a web application enqueues, a worker runs, a client is answered."""

import importlib.util
import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.pages import environment, files_of, page

PAGE = page("docs/frameworks.md")
FILES = files_of(PAGE)
COMMANDS = re.findall(r"^(echomq .*)$", PAGE, re.MULTILINE)

# Each asks its application as a client would, and prints what it was answered.
ASKING = {
    "fastapi": """
from fastapi.testclient import TestClient
from api import api
with TestClient(api) as client:
    def ask(method, path, customer="acme"):
        answer = client.request(method, path, headers={"Customer": customer} if customer else {})
        return answer.status_code, answer.text
""",
    "flask": """
from site_flask import web
client = web.test_client()
if True:
    def ask(method, path, customer="acme"):
        answer = client.open(path, method=method, headers={"Customer": customer} if customer else {})
        return answer.status_code, answer.get_data(as_text=True)
""",
    "django": """
import site_django
from django.test import Client
client = Client()
if True:
    def ask(method, path, customer="acme"):
        answer = client.generic(method, path, headers={"Customer": customer} if customer else {})
        return answer.status_code, answer.content.decode()
""",
}
COMMON = """
    import json
    status, body = ask("POST", "/shout/hello")
    assert status == 202, (status, body)
    job = json.loads(body)["job"]
    import asking, jobs
    with jobs.app:
        broken = jobs.app.blocking_jobs("web").enqueue(b'{"task": "shout", "args": {}}').job
        failed = asking.ticket_of(broken, "acme")
        absent = asking.ticket_of("JOB0JZGkP8smrw", "acme")
        print(json.dumps({
            "told": ask("GET", f"/result/{job}"),
            "to another customer": ask("GET", f"/result/{job}", "corner-shop"),
            "by its id": ask("GET", f"/result/{job.partition('.')[0]}"),
            "of no job": ask("GET", "/result/abc"),
            "of an absent job": ask("GET", f"/result/{absent}"),
            "of a failed job": ask("GET", f"/result/{failed}"),
            "to a name": ask("POST", "/shout/hello", "Acme Corp"),
            **more(ask, job),
        }))
"""
MORE = {
    "fastapi": """
def more(ask, job):
    return {
        "without a customer": ask("POST", "/shout/hello", None),
        "events": ask("GET", f"/events/{job}"),
        "of no event": ask("GET", "/events/abc"),
        "of a wait of -1": ask("GET", f"/result/{job}?wait=-1"),
        "of a wait of nan": ask("GET", f"/result/{job}?wait=nan"),
        "of a wait of text": ask("GET", f"/result/{job}?wait=long"),
    }
""",
    "flask": """
def more(ask, job):
    return {"to nobody": ask("POST", "/shout/hello", None), "told to nobody": ask("GET", f"/result/{job}", None)}
""",
    "django": """
def more(ask, job):
    return {
        "to nobody": ask("POST", "/shout/hello", None),
        "told to nobody": ask("GET", f"/result/{job}", None),
        "told in asyncio": ask("GET", f"/result-async/{job}"),
        "of no event": ask("GET", "/result-async/abc"),
    }
""",
}
# What a restart of the database does to the only thread of a worker, to a task that does not look after it, and to the
# page's.
RESTART = """
import asyncio
import django
from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}})
django.setup()
from django.db import connection
from echomq import JobFailedError, Worker, WorkerOptions
from ledger import app, tables

@app.task(queue="ledger")
def restart() -> None:
    connection.introspection.table_names()
    connection.connection.close()

@app.task(queue="ledger", max_attempts=1)
def careless() -> list[str]:
    return connection.introspection.table_names()

async def main():
    async with app, Worker(app, "ledger", options=WorkerOptions(concurrency=1)):
        for task in (restart, careless, tables):
            try:
                print(await (await task.enqueue()).result(timeout=30))
            except JobFailedError as error:
                assert "closed database" in error.error, error
                print("JobFailedError")

asyncio.run(main())
"""
STATUS = {
    "told": 200,
    "told in asyncio": 200,
    "events": 200,
    "to another customer": 404,
    "by its id": 404,
    "of no job": 404,
    "of no event": 404,
    "of an absent job": 404,
    "of a failed job": 502,
    "to a name": 400,
    "to nobody": 400,
    "told to nobody": 404,
    "of a wait of -1": 400,
    "of a wait of nan": 400,
    "of a wait of text": 422,  # FastAPI's own answer, as the next
    "without a customer": 422,
}
NEEDS = {"fastapi": ("fastapi", "httpx"), "flask": ("flask",), "django": ("django",)}


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The files of the page, with the worker of the page, which runs."""
    place = tmp_path_factory.mktemp("frameworks")
    for name, text in FILES.items():
        (place / name).write_text(text, encoding="utf-8")
    command = [sys.executable, "-m", *shlex.split(COMMANDS[0])]
    log = place / "log"
    with log.open("wb") as written, subprocess.Popen(command, cwd=place, env=environ(place), stderr=written) as worker:
        try:
            until = time.monotonic() + 60
            while "has started" not in log.read_text(encoding="utf-8"):
                assert worker.poll() is None, log.read_text(encoding="utf-8")
                assert time.monotonic() < until
                time.sleep(0.01)
            yield place
            worker.terminate()
            assert worker.wait(timeout=60) == 0, log.read_text(encoding="utf-8")
        finally:
            worker.kill()


def environ(place: Path) -> dict[str, str]:
    """The environment of a program that finds the page's files."""
    own = environment(place / "home")
    return {**own, "PYTHONPATH": os.pathsep.join([str(place), *filter(None, [own.get("PYTHONPATH")])])}


def printed(program: str, place: Path) -> str:
    """Run a program beside the page's files and return what it printed."""
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=place,
        env=environ(place),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_all_programs_are_found() -> None:
    assert list(FILES) == ["jobs.py", "asking.py", "api.py", "site_flask.py", "site_django.py", "ledger.py"]
    assert PAGE.count("```python") == len(FILES)
    assert len(COMMANDS) == 1


@pytest.mark.parametrize("framework", ASKING)
def test_a_web_application_enqueues_and_tells_the_result(framework: str, place: Path) -> None:
    for needed in NEEDS[framework]:
        if importlib.util.find_spec(needed) is None:
            pytest.skip(f"{needed} is not installed: pip install --group frameworks")
    program = MORE[framework] + ASKING[framework] + COMMON
    answers = json.loads(printed(program, place))
    assert {asked: status for asked, (status, _) in answers.items()} == {asked: STATUS[asked] for asked in answers}
    for asked in {"told", "told in asyncio"} & answers.keys():
        assert json.loads(answers[asked][1]) == {"result": "HELLO"}
    assert "Acme Corp" in answers["to a name"][1]
    if framework == "fastapi":
        assert "event: done\n" in answers["events"][1]


def test_a_task_of_django_outlives_a_restart_of_the_database(place: Path) -> None:
    if importlib.util.find_spec("django") is None:
        pytest.skip("django is not installed: pip install --group frameworks")
    assert printed(RESTART, place).splitlines() == ["None", "JobFailed", "[]"]


def test_a_server_that_is_away_is_no_fault_of_the_client(place: Path) -> None:
    program = "import asking, echomq.errors as e; print(asking.answer_to(e.Disconnected('away'))[1])"
    assert printed(program, place) == "503\n"
