"""Programs that follow the last release's prose, where it has no example that shows an intended break.

Each works with that release, fails with the current code, and works again once its upgrade step is applied.
"""

import shutil
from pathlib import Path

import pytest

from tests.support.servers import valkey_server
from tests.upgrade.last_release.release import NEW, OLD, SOURCE, run
from tests.upgrade.last_release.steps import broken_until, quote

pytestmark = pytest.mark.slow

TASK = """
from echomq import EchoMQ, Worker
app, runs = EchoMQ(), []
@app.task(name="count")
def count() -> int:
    runs.append(1)
    return len(runs)
"""
SHARED_STATE = """
import pathlib, threading
from echomq import EchoMQ
app, both = EchoMQ(), threading.Barrier(2)
@app.task(max_attempts=1)
def meet() -> None:
    both.wait(5)
    pathlib.Path("met").touch()
"""
DASHBOARD_SETTINGS = """
INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
"""
DASHBOARD_URLS = """
from echomq.contrib.django.dashboard import dashboard_urls
urlpatterns += [path("echomq/", dashboard_urls())]
"""
VISIT_AS_STAFF = """
from django.contrib.auth.models import Permission, User
from django.core.management import call_command
from django.test import Client
call_command("makemigrations", "shop")
call_command("migrate")
user, _ = User.objects.get_or_create(username="ada", is_staff=True)
user.user_permissions.set(Permission.objects.filter(codename="view_jobs"))
client = Client(SERVER_NAME="localhost")
client.force_login(user)
status = client.get("/echomq/").status_code
assert status == 200, f"status {status}"
"""
OPEN_BOOKMARK = """
import json, subprocess, sys, urllib.request
command = [sys.executable, "-m", "echomq", "dashboard", "--port", "0", "--json", *sys.argv[1:]]
with subprocess.Popen(command, stdout=subprocess.PIPE) as dashboard:
    try:
        bookmark = json.loads(dashboard.stdout.readline())["url"].partition("?")[0]
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(bookmark).close()
    finally:
        dashboard.terminate()
"""
CELERY_PROJECT = """
import os, signal
from celery import Celery
app = Celery("proj", broker=os.environ["BROKER_URL"])
app.conf.broker_transport = "echomq.contrib.celery:Transport"
app.conf.broker_transport_options = {}
app.conf.beat_schedule = {"often": {"task": "stop", "schedule": 0.2, "args": [os.environ["RUN"]]}}
@app.task(name="stop")
def stop(run):
    if run == os.environ["RUN"] and not hasattr(app, "is_stopping"):  # An earlier worker may have left tasks.
        app.is_stopping = True
        os.kill(os.getpid(), signal.SIGTERM)
"""


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    return shutil.copytree(SOURCE / "examples/django_shop", tmp_path / "shop")


def append(path: Path, text: str) -> None:
    path.write_text(path.read_text("utf-8") + text, "utf-8")


def replace(path: Path, old: str, new: str) -> None:
    assert old in path.read_text("utf-8")
    path.write_text(path.read_text("utf-8").replace(old, new), "utf-8")


def test_server_that_evicts() -> None:
    step, program = "Turn off eviction", TASK + "count.enqueue()"
    with valkey_server("--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru") as server:
        run(OLD, "-c", program, ECHOMQ_URL=server.url)
        with broken_until(step, "allkeys-lru"):
            run(NEW, "-c", program, ECHOMQ_URL=server.url)

        run(NEW, "-c", program, ECHOMQ_URL=server.url + quote(step, "?accept_eviction=true"))
        server.execute(*quote(step, "CONFIG SET maxmemory-policy noeviction").split())
        run(NEW, "-c", program, ECHOMQ_URL=server.url)


def test_cache_in_the_same_database(shop: Path) -> None:
    step, settings = "Move Django's cache", shop / "config/settings.py"
    url = f"unix://{shop}/server.sock"  # The check does not connect.
    append(settings, f"ECHOMQ = {{'URL': {url!r}}}\n")
    append(
        settings,
        f"CACHES = {{'default': {{'BACKEND': 'django.core.cache.backends.redis.RedisCache', 'LOCATION': {url!r}}}}}\n",
    )
    run(OLD, "manage.py", "check", cwd=shop)
    with broken_until(step, "echomq.E003"):
        run(NEW, "manage.py", "check", cwd=shop)

    append(settings, "{} = [{}]\n".format(quote(step, "SILENCED_SYSTEM_CHECKS"), quote(step, '"echomq.E003"')))
    run(NEW, "manage.py", "check", cwd=shop)


def test_staff_user_of_the_dashboard(shop: Path) -> None:
    step, visit = "Admit staff to the Django dashboard", ("manage.py", "shell", "-c", VISIT_AS_STAFF)
    append(shop / "config/settings.py", DASHBOARD_SETTINGS)
    append(shop / "config/urls.py", DASHBOARD_URLS)
    with valkey_server() as server:
        run(OLD, *visit, cwd=shop, ECHOMQ_URL=server.url)
        with broken_until(step, "status 403"):
            run(NEW, *visit, cwd=shop, ECHOMQ_URL=server.url)

        meta = "class Jobs(models.Model):\n    class Meta:\n        default_permissions = ()\n"
        append(shop / "shop/models.py", f"{meta}        permissions = [('view_jobs', 'Can view jobs')]\n")
        replace(
            shop / "config/urls.py", "dashboard_urls()", quote(step, 'dashboard_urls(view_permission="shop.view_jobs")')
        )
        run(NEW, *visit, cwd=shop, ECHOMQ_URL=server.url)


def test_bookmark_of_the_dashboard() -> None:
    step = "Open the link that `echomq dashboard` prints"
    with valkey_server() as server:
        run(OLD, "-c", OPEN_BOOKMARK, ECHOMQ_URL=server.url)
        with broken_until(step, "HTTP Error 403"):
            run(NEW, "-c", OPEN_BOOKMARK, ECHOMQ_URL=server.url)

        run(NEW, "-c", OPEN_BOOKMARK, quote(step, "--no-auth"), ECHOMQ_URL=server.url)


def test_celery_workers_that_send_the_periodic_tasks(tmp_path: Path) -> None:
    """A worker only exits with 0 after it has sent and run the periodic task."""
    step = "Let Celery's workers send periodic tasks"
    worker = ("-m", "celery", "-A", "proj", "worker", "-P", "threads", "--without-mingle", "--without-gossip")
    (tmp_path / "proj.py").write_text(CELERY_PROJECT, "utf-8")
    with valkey_server(tcp=True) as server:
        url = f"redis://127.0.0.1:{server.port}"
        run(OLD, *worker, cwd=tmp_path, BROKER_URL=url, RUN="old")
        with broken_until(step, "the transport option `beat` is not set"):
            run(NEW, *worker, cwd=tmp_path, BROKER_URL=url, RUN="refused")

        replace(tmp_path / "proj.py", "options = {}", "options = {" + quote(step, '"beat": True') + "}")
        run(NEW, *worker, cwd=tmp_path, BROKER_URL=url, RUN="new")


def test_id_of_a_completed_job() -> None:
    step = "Do not reuse the id of a completed job"
    program = f"""{TASK}
with Worker(app):
    job = count.enqueue()
    job.result(timeout=60)
    again = count.options(job_id=job.job_id).enqueue()
    assert again.is_new, "it is a duplicate"
"""
    with valkey_server() as server:
        run(OLD, "-c", program, ECHOMQ_URL=server.url, ECHOMQ_NAMESPACE="old")
        with broken_until(step, "AssertionError: it is a duplicate"):
            run(NEW, "-c", program, ECHOMQ_URL=server.url, ECHOMQ_NAMESPACE="broken")

        run(NEW, "-c", program.replace(".options(job_id=job.job_id)", ""), ECHOMQ_URL=server.url)


def test_progress_that_must_not_outlive_its_job() -> None:
    step = "Check what your progress reports contain"
    program = """
from echomq import Context, EchoMQ, Worker
app = EchoMQ()
@app.task(name="greet")
def greet(ctx: Context) -> None:
    ctx.progress(1, "ada@example.com")
job = greet.enqueue()
Worker(app, max_jobs=1).run()
assert job.status().message is None, "it is kept"
"""
    with valkey_server() as server:
        run(OLD, "-c", program, ECHOMQ_URL=server.url, ECHOMQ_NAMESPACE="old")
        with broken_until(step, "AssertionError: it is kept"):
            run(NEW, "-c", program, ECHOMQ_URL=server.url, ECHOMQ_NAMESPACE="broken")

        run(NEW, "-c", program.replace('"greet"', f'"greet", {quote(step, "result_ttl=None")}'), ECHOMQ_URL=server.url)


def test_jobs_that_share_module_state(tmp_path: Path) -> None:
    step, burst = "Keep threads if your jobs share state", ("-m", "echomq", "worker", "tasks:app", "--burst")
    (tmp_path / "tasks.py").write_text(SHARED_STATE, "utf-8")

    def meet(python: Path, url: str) -> None:
        run(python, "-c", "from tasks import meet; meet.enqueue(), meet.enqueue()", cwd=tmp_path, ECHOMQ_URL=url)
        run(python, *burst, cwd=tmp_path, ECHOMQ_URL=url)
        run(python, "-c", "import os; os.remove('met')", cwd=tmp_path)

    with valkey_server() as server:
        meet(OLD, server.url)
        with broken_until(step, "No such file or directory: 'met'"):
            meet(NEW, server.url)

        replace(
            tmp_path / "tasks.py", "EchoMQ()", "EchoMQ({})".format(quote(step, 'task_defaults={"executor": "thread"}'))
        )
        meet(NEW, server.url)
