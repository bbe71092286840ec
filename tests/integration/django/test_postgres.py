"""Connection handling and transactions on PostgreSQL."""

import time

import pytest

from echomq import EchoMQ
from tests.integration.django.harness import Project, wait_until
from tests.support.postgres import Postgres
from tests.support.servers import RealServer

pytestmark = pytest.mark.postgres

DATABASE = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}
GATHER = """
@task
def gather() -> int:
    import time
    Note.objects.create(text="arrived")
    while Note.objects.count() < 10:
        time.sleep(0.05)
    return os.getpid()
"""
CLIENTS = "SELECT 1 FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"


@pytest.mark.parametrize(
    "options",
    [{}, {"CONN_MAX_AGE": None}, {"OPTIONS": {"pool": {"min_size": 2}}}],
    ids=["default", "persistent", "pool"],
)
def test_terminated_connections_cost_no_attempts(
    project: Project, postgres: Postgres, valkey: RealServer, options: dict[str, object]
) -> None:
    project.environ |= postgres.environ
    project.configure(DATABASES={"default": DATABASE | options})
    project.manage("migrate", "--run-syncdb")

    with EchoMQ(valkey.url) as app, project.worker("--concurrency=4"):

        def run(name: str) -> set[int]:
            task = app.task_by_name(f"demo.tasks.{name}")
            return {job.result(100)[0] for job in [task.enqueue(text="a") for _ in range(40)]}

        for name in ("write", "write_in_process", "write_async"):
            assert run(name) == {1}
            if not options:
                # CONN_MAX_AGE=0 leaves nothing open but the connection of the outbox's relay.
                wait_until(lambda: len(postgres.query(CLIENTS)) <= 1)
            elif name != "write_async":
                assert postgres.query(f"{CLIENTS} AND query LIKE 'INSERT INTO _demo_note%'")
            postgres.terminate_connections()
            assert run(name) == {1}

    assert postgres.query("SELECT count(*) FROM demo_note") == [(240,)]


def test_large_idle_pool_recovers_within_one_attempt(project: Project, postgres: Postgres, valkey: RealServer) -> None:
    project.environ |= postgres.environ
    project.configure(DATABASES={"default": DATABASE | {"OPTIONS": {"pool": {"min_size": 10}}}})
    project.manage("migrate", "--run-syncdb")
    with EchoMQ(valkey.url) as app, project.worker():
        write = app.task_by_name("demo.tasks.write_async")  # A task process has no large pool.
        write.enqueue("a").result(100)
        wait_until(lambda: len(postgres.query(CLIENTS)) > 10)  # The relay has its own connection.
        postgres.terminate_connections()
        time.sleep(1)  # Pools are checked at most once per second.
        assert write.enqueue("b").result(100)[0] == 1


def test_task_process_does_not_fill_its_pool(project: Project, postgres: Postgres, valkey: RealServer) -> None:
    project.environ |= postgres.environ
    project.configure(DATABASES={"default": DATABASE | {"OPTIONS": {"pool": {"min_size": 10}}}})
    project.manage("migrate", "--run-syncdb")
    with EchoMQ(valkey.url) as app, project.worker("--process-pool-size=1"):
        for _ in range(20):
            app.task_by_name("demo.tasks.write").enqueue("a").result(100)
        assert len(postgres.query(CLIENTS)) <= 2  # The relay has its own connection.


def test_ten_jobs_with_a_pool_need_one_connection_each(
    project: Project, postgres: Postgres, valkey: RealServer
) -> None:
    project.environ |= postgres.environ
    project.configure(DATABASES={"default": DATABASE | {"OPTIONS": {"pool": True}}})
    project.manage("migrate", "--run-syncdb")
    with (project.path / "demo" / "tasks.py").open("a") as tasks:
        tasks.write(GATHER)
    with EchoMQ(valkey.url) as app, project.worker():
        jobs = [app.task_by_name("demo.tasks.gather").enqueue() for _ in range(10)]
        assert len({job.result(100) for job in jobs}) == 10
        assert len(postgres.query(CLIENTS)) == 11


def test_project_tests_pass(project: Project, postgres: Postgres) -> None:
    project.environ |= postgres.environ
    postgres.query("CREATE DATABASE other")
    project.configure(DATABASES={"default": DATABASE, "other": DATABASE | {"NAME": "other"}})
    project.manage("test", "cases.runner", "cases.backend", "--noinput")
    project.python("-m", "pytest", "--ds=settings", "-p", "no:randomly", "cases/with_pytest.py")
