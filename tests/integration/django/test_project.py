"""The integration on SQLite: settings, checks, the management command, workers and test support."""

import json
import random
import re
import sys
from pathlib import Path

import pytest

from echomq import EchoMQ
from tests.integration.django.harness import Project
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow


def connections_received(server: RealServer) -> int:
    match = re.search(rb"total_connections_received:(\d+)", server.execute("INFO", "stats"))
    assert match
    return int(match[1])


@pytest.mark.parametrize(
    "command",
    [
        pytest.param("manage.py test cases.runner --shuffle", marks=pytest.mark.smoke),
        "manage.py test cases.runner --parallel=2",
        "manage.py test cases.backend cases.options --shuffle",
        "manage.py test cases.tracking",
        "manage.py test cases.iteration",
        "-m pytest --ds=settings -p no:randomly -p no:hypothesispytest cases/with_pytest.py",
    ],
)
def test_project_tests_pass_without_contacting_the_server(project: Project, valkey: RealServer, command: str) -> None:
    command = command.replace("--shuffle", f"--shuffle={random.getrandbits(32)}")
    before = connections_received(valkey)
    assert re.search(r"Ran [1-9]\d* tests|[1-9]\d* passed", project.python(*command.split()))
    assert connections_received(valkey) == before + 1  # Our own INFO.


def test_site_in_production_does_not_load_the_in_memory_server(project: Project) -> None:
    source = """
import sys
from demo.tasks import audit
audit.enqueue()
print([name for name in sys.modules if name.startswith(("lupa", "echomq.testing"))])
"""
    assert project.shell(source) == "[]"


def test_connections_opened_before_the_tests_are_blocked(project: Project) -> None:
    source = """
import asyncio
from django.test.utils import setup_test_environment
from echomq.contrib.django import app
with asyncio.Runner() as runner:
    calls = (lambda: app.jobs("default").counts(), lambda: runner.run(app.ajobs("default").counts()))
    for call in calls:
        call()
    setup_test_environment()
    for call in calls:
        try:
            call()
        except Exception as error:
            print(type(error).__name__, "under test" in str(error))
"""
    assert project.shell(source).split() == ["ValidationError", "True"] * 2


def test_worker_runs_orm_jobs_without_django_in_the_supervisor(project: Project) -> None:
    project.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    for alias in ("default", "other"):
        project.manage("migrate", "--run-syncdb", "--skip-checks", f"--database={alias}")
    with project.worker("--concurrency=2") as worker:
        project.python("-m", "unittest", "cases.live")
        assert "manage.py" not in worker.cmdline()


def test_single_process_worker_can_be_measured_by_coverage(project: Project, valkey: RealServer) -> None:
    valkey.execute("FLUSHALL")
    (project.path / "demo" / "tasks.py").write_text(
        "from echomq.contrib.django import task\n\n@task\ndef write():\n    print('measured')\n"
    )
    project.shell("from demo.tasks import write; write.enqueue()")
    command = ("manage.py", "echomq", "worker", "--single-process", "--burst")
    assert "measured" in project.python("-m", "coverage", "run", "--include=demo/tasks.py", *command)
    project.python("-m", "coverage", "report", "--fail-under=100")


def test_task_processes_that_only_using_needs_start_on_demand(project: Project, valkey: RealServer) -> None:
    valkey.execute("FLUSHALL")
    project.manage("migrate", "--run-syncdb", "--skip-checks", "--database=other")
    with (project.path / "demo" / "hooks.py").open("a") as hooks:
        hooks.write("\n    def on_process_start(self):\n        print('new process', flush=True)\n")
    with (project.path / "settings.py").open("a") as settings:
        settings.write("TASKS['heavy']['QUEUES'] = ['default', 'mail']\n")
    with (project.path / "demo" / "standard.py").open("a") as tasks:
        tasks.write("@task(queue_name='mail')\ndef render():\n    pass\n")
    project.configure(ECHOMQ={"MIDDLEWARE": ["demo.hooks.Stamp"]})
    project.shell("from demo.standard import render; render.using(backend='heavy').enqueue()")
    output = project.manage("echomq", "worker", "--burst", "--queues=mail", "--process-pool-size=3")
    assert "1 completed" in output
    assert output.count("new process") == 2  # The worker process, and a task process for the one job.


def write_tasks(project: Project, valkey: RealServer, source: str) -> None:
    """Replace the project's tasks with one named `report`, and enqueue a job."""
    valkey.execute("FLUSHALL")
    header = "import os\nfrom django.conf import settings\nfrom echomq.contrib.django import task\n"
    (project.path / "demo" / "tasks.py").write_text(f"{header}from demo.models import Note\n{source}")
    with EchoMQ(valkey.url) as app:
        app.task_by_name("demo.tasks.report").enqueue()


def test_task_can_map_its_own_function_with_multiprocessing(project: Project, valkey: RealServer) -> None:
    source = """
def describe(text):
    return Note(text=text).text.upper()

@task(max_attempts=1, timeout=60)
def report():
    import multiprocessing
    with multiprocessing.Pool(2) as pool:
        print(pool.map(describe, "ab"))
"""
    write_tasks(project, valkey, source)
    assert "['A', 'B']" in project.manage("echomq", "worker", "--burst", "--queues=default")


def test_worker_imports_the_urlconf_once_and_keeps_what_the_settings_remove(
    project: Project, valkey: RealServer
) -> None:
    write_tasks(project, valkey, "@task\ndef report():\n    print('key', settings.SIGNING)\n")
    with (project.path / "settings.py").open("a") as settings:
        settings.write("import os\nSIGNING = os.environ.pop('SIGNING', 'default')\nROOT_URLCONF = 'routes'\n")
    (project.path / "routes.py").write_text("print('importing routes')\nurlpatterns = []\n")
    project.environ["SIGNING"] = "real"
    output = project.manage("echomq", "worker", "--burst", "--queues=default")
    assert (output.count("key real"), output.count("importing routes")) == (1, 1 if sys.platform == "linux" else 2)


def test_failing_check_stops_the_worker_but_a_failing_urlconf_does_not(project: Project, valkey: RealServer) -> None:
    source = """
from django.core import checks
checks.register(lambda **_: [checks.Error("Not today", id="demo.E001")] if os.environ.get("FAILS") else [])

@task
def report(): ...
"""
    write_tasks(project, valkey, source)
    project.configure(ROOT_URLCONF="routes")
    (project.path / "routes.py").write_text("import only_on_web_servers\n")
    command = ("echomq", "worker", "--burst", "--queues=default")
    output = project.manage(*command)
    assert ("only_on_web_servers" in output, "1 completed" in output) == (True, True)
    project.environ["FAILS"] = "1"
    assert "demo.E001" in project.manage(*command, code=2)


def test_job_debug_runs_a_django_task_that_uses_the_database(project: Project, valkey: RealServer) -> None:
    valkey.execute("FLUSHALL")
    project.manage("migrate", "--run-syncdb", "--skip-checks", "--database=other")
    job_id = project.shell("from demo.standard import fan_out; print(fan_out.enqueue().id)")
    assert "returned None" in project.manage("echomq", "job", "debug", job_id, "--yes")
    valkey.execute("FLUSHALL")


@pytest.mark.parametrize("source", ["setting", pytest.param("variable", marks=pytest.mark.extended)])
def test_commands_use_the_credentials_callback_of_the_project(
    project: Project, valkey: RealServer, source: str
) -> None:
    (project.path / "tokens.py").write_text(
        "from django.conf import settings\n\ndef get_token():\n    return settings.SECRET_KEY\n"
    )
    valkey.execute("CONFIG", "SET", "requirepass", "test")
    if source == "setting":
        project.configure(ECHOMQ={"CREDENTIALS": "tokens.get_token"})
    else:
        project.environ["ECHOMQ_CREDENTIALS"] = "tokens:get_token"
    assert '"queues"' in project.manage("echomq", "queue", "list", "--json")


def test_commands_use_the_protocol_version_of_the_settings(project: Project, valkey: RealServer) -> None:
    valkey.execute("SET", "{emq}:version", "echomq:9.0.0")
    project.configure(ECHOMQ={"CONNECTION": {"version": "echomq:9.0.0"}})
    assert '"queues"' in project.manage("echomq", "queue", "list", "--json")


def test_commands_use_the_server_and_namespace_of_the_settings(
    project: Project, valkey: RealServer, tmp_path: Path
) -> None:
    del project.environ["ECHOMQ_URL"]
    config = {"URL": valkey.url, "NAMESPACE": "staging", "QUEUE": "web", "CONNECTION": {"reply_timeout": 60}}
    (tmp_path / "extra").mkdir()
    (tmp_path / "extra" / "staging.py").write_text(f"from settings import *\nECHOMQ = {config!r}\n")
    with EchoMQ(valkey.url, namespace="staging") as app:
        job = app.task_by_name("demo.tasks.audit", queue="web").enqueue()

    def echomq(*arguments: str) -> str:
        options = ["--settings=staging", "--pythonpath", "extra"]
        return project.python(str(project.path / "manage.py"), "echomq", *arguments, *options, cwd=tmp_path)

    echomq("worker", "--burst")
    assert json.loads(echomq("job", "show", str(job.job_id), "--json"))["state"] == "completed"


def test_settings_control_discovery_middleware_and_commit(project: Project) -> None:
    (project.path / "extra.py").write_text("from echomq.contrib.django import task\n@task\ndef ping(): ...\n")
    config = {"AUTODISCOVER": False, "IMPORTS": ["extra"], "MIDDLEWARE": ["demo.hooks.Stamp"]}
    project.configure(ECHOMQ=config | {"ENQUEUE_ON_COMMIT": False})
    source = """
from django.db import transaction
from echomq.contrib.django import app
from echomq.testing import memory_app
with memory_app(app) as jobs, transaction.atomic():
    (task,) = app.registry
    task.enqueue()
    print([(job.task, app.history().get(job.job_id).headers) for job in jobs.enqueued()])
"""
    assert project.shell(source) == "[('extra.ping', {'stamp': 'yes'})]"


def test_invalid_settings_are_rejected_with_the_key(project: Project) -> None:
    source = """
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
settings.configure()
for settings.ECHOMQ in (
    {"url": "redis://h"}, {"IMPORTS": "a"}, {"QUEUE": "a b"}, {"CONNECTION": {"spin": 1}}, "x",
    {"DURABILITY": {"level": "replicated", "replicas": 0}},
):
    try:
        from echomq.contrib.django import app
    except ImproperlyConfigured as error:
        print(error)
settings.ECHOMQ, settings.ECHOMQ_ENCRYPTION_KEYS = {}, "ignored"
try:
    from echomq.contrib.django import app
except ImproperlyConfigured as error:
    print(error)
"""
    lines = project.python("-c", source).splitlines()
    words = ("URL", "IMPORTS", "a b", "spin", "dictionary", "replicas must", "ENCRYPTION_KEYS")
    for line, expected in zip(lines, words, strict=True):
        assert expected in line


def test_prefixed_setting_is_refused_unless_it_is_in_effect(project: Project) -> None:
    source = """
import os
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings
from echomq.contrib.django.conf import get_settings
settings.configure()

def is_refused(key, value, variable=None, **configured):
    name = f"ECHOMQ_{key}"
    os.environ.pop(name, None)
    os.environ.update({} if variable is None else {name: variable})
    with override_settings(ECHOMQ=configured, **{name: value}):
        try:
            get_settings()
        except ImproperlyConfigured as error:
            assert name in str(error) and "secret" not in str(error), error
            return True
    return False

for key in ("URL", "NAMESPACE", "CREDENTIALS", "DURABILITY", "HOME", "ENCRYPTION_KEYS", "PROTOCOL_VERSION", "REDACT"):
    assert is_refused(key, "secret") and is_refused(key, "secret", "other"), key
    assert not (is_refused(key, "secret", "secret\\n") or is_refused(key, None) or is_refused(key, "")), key
assert is_refused("NAMESPACE", "a", "a", NAMESPACE="b") and not is_refused("NAMESPACE", "b", "a", NAMESPACE="b")
assert is_refused("EVENTS", True) and is_refused("EVENTS", False, "1")
assert not (is_refused("EVENTS", True, "yes") or is_refused("EVENTS", False) or is_refused("EVENTS", "0", EVENTS=False))
assert not is_refused("ENCRYPTION_KEYS", ["a", "b"], "a,b")
assert is_refused("QUEUE", "mail", "mail") and not is_refused("QUEUE", "default")
assert is_refused("IMPORTS", ["a"]) and is_refused("ENQUEUE_ON_COMMIT", False) and not is_refused("OWN", 1)
print("done")
"""
    assert project.python("-c", source) == "done\n"


def test_prefixed_option_of_the_worker_is_refused_unless_it_is_in_effect(project: Project) -> None:
    project.configure(ECHOMQ_QUEUES=["mail"], ECHOMQ_CONCURRENCY=10, ECHOMQ_MAX_JOBS=5)
    project.environ["ECHOMQ_MAX_JOBS"] = "5"
    command = ("echomq", "worker", "--burst", "--single-process", "--skip-checks")

    assert "ECHOMQ_QUEUES" in project.manage(*command, code=1)
    assert "0 completed" in project.manage(*command, "--queues=mail")


def test_checks_report_every_error_in_one_run(project: Project) -> None:
    header = "from socket import socket\nfrom echomq.contrib.django import app, task\n"
    modules = {
        "first": "@task(retries=3)\ndef a() -> None: ...\n",
        "second": "@task(timeout=-1)\ndef b() -> None: ...\n",
        "third": "class Late: ...\n@task\ndef c(x: socket, y: int, z: socket) -> socket: ...\n"
        "@app.every(5, args=(1,))\ndef d(peer: socket) -> None: ...\n"
        "@app.every(5, args=('text',))\ndef e(late: Late) -> None: ...\n"
        "app.register_type(Late, encode=str, decode=str)\n",
    }
    for name, source in modules.items():
        (project.path / f"{name}.py").write_text(header + source)
    project.configure(ECHOMQ={"IMPORTS": list(modules)})
    errors = [line for line in project.manage("check", code=1).splitlines() if "echomq.E001" in line]
    expected = ("first: ", "second: ", "'x'", "'z'", "return value", "'peer'", "third.e")
    assert len(errors) == len(expected), errors
    assert all(any(word in line for line in errors) for word in expected), errors


def test_task_defaults_come_from_the_setting(project: Project) -> None:
    project.configure(ECHOMQ={"TASK_DEFAULTS": {"timeout": 7}})
    source = (
        "from echomq.contrib.django import task\ndef ping(): ...\nprint(task(name='a')(ping).definition.timeout_ms)"
    )
    assert project.shell(source) == "7000"


def test_checks_report_invalid_tasks_and_the_embedded_server(project: Project) -> None:
    assert "echomq." not in project.manage("check", "--deploy")
    del project.environ["ECHOMQ_URL"]
    with (project.path / "demo" / "tasks.py").open("a") as file:
        file.write("\n@task\ndef broken(x: 'Later') -> None: ...\n\nLater = Note\n")
    assert re.findall(r"echomq\.[EW]\d+", project.manage("check", "--deploy", code=1)) == ["echomq.E001", "echomq.W001"]


def test_checks_reject_a_cache_in_the_same_database(project: Project) -> None:
    project.environ["ECHOMQ_URL"] = "valkey://:TopSecret@host.invalid"
    backend = "django.core.cache.backends.redis.RedisCache"
    caches = {
        alias: {"BACKEND": backend, "LOCATION": f"redis://:TopSecret@host.invalid:6379/{database}"}
        for database, alias in enumerate(["pages", "default"])
    }
    project.configure(CACHES=caches)
    output = project.manage("check", code=1)
    assert re.findall(r"\(echomq.E003\) (\S+)", output) == ["CACHES['pages']"]
    assert "LOCATION" in output
    assert "TopSecret" not in output
    project.configure(SILENCED_SYSTEM_CHECKS=["echomq.E003"])
    assert "echomq.E003" not in project.manage("check")


def test_new_project_completes_a_job_with_at_most_ten_lines(tmp_path: Path, valkey: RealServer) -> None:
    project = Project(tmp_path, valkey.url)
    project.python("-m", "django", "startproject", "mysite", ".")
    settings = 'INSTALLED_APPS += ["echomq.contrib.django", "mysite"]\n'
    tasks = "from echomq.contrib.django import task\n\n@task\ndef add(a: int, b: int) -> int:\n    return a + b\n"
    caller = "from mysite.tasks import add\nprint(add.enqueue(2, 3).result(100))\n"
    assert (settings + tasks + caller).count("\n") <= 10
    with (tmp_path / "mysite" / "settings.py").open("a") as file:
        file.write(settings)
    (tmp_path / "mysite" / "tasks.py").write_text(tasks)
    with project.worker():
        assert project.shell(caller).splitlines()[-1] == "5"  # A slow start of the worker logs a hint first.


def test_cron_schedules_default_to_the_time_zone_of_the_project(project: Project, valkey: RealServer) -> None:
    project.configure(TIME_ZONE="Europe/Moscow")
    source = """
import asyncio
from django.test import override_settings
from demo.tasks import audit
from echomq.contrib.django import app
from echomq.app import state_of
from echomq.testing import memory_app
app.cron("30 9 * * *", name="declared")(audit)
app.schedule("sync", audit.message(), cron="30 9 * * *")
asyncio.run(app.aschedule("async", audit.message(), cron="30 9 * * *"))
app.schedule("explicit", audit.message(), cron="30 9 * * *", tz="UTC")
print(*(each.trigger.timezone for each in state_of(app).periodic_registry if each.name == "declared"))
with memory_app(app), override_settings(TIME_ZONE="Asia/Tokyo"):
    app.schedule("tested", audit.message(), cron="30 9 * * *")
    print(app.schedules(audit.definition.queue).get("tested").trigger.timezone)
"""
    assert project.shell(source).split() == ["Europe/Moscow", "Asia/Tokyo"]
    project.manage("echomq", "schedule", "add", "default", "command", "--task=t", "--cron", "30 9 * * *")
    project.manage("echomq", "schedule", "add", "default", "flag", "--task=t", "--cron", "30 9 * * *", "--timezone=UTC")
    with EchoMQ(valkey.url) as app:
        triggers = {each.name: str(each.trigger) for each in app.schedules("default").list_all()}
    local, utc = "30 9 * * * Europe/Moscow", "30 9 * * * UTC"
    assert triggers == {"sync": local, "async": local, "command": local, "explicit": utc, "flag": utc}
