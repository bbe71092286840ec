"""What producers import, and when. Each test runs a program in a fresh interpreter."""

import subprocess
import sys
from textwrap import dedent

import pytest

from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

APP = """
import os, sys, threading
from echomq import EchoMQ
from echomq.app import state_of

app = EchoMQ(sys.argv[1], queue="imports")
app.limits("imports", rate="100/s")

@app.cron("0 8 * * *")
@app.task(name="ping")
def ping(count: int = 1) -> None: ...
"""


def run(server: RealServer, *parts: str) -> set[str]:
    """Run a program and return the modules that it imported."""
    program = "\n".join([*map(dedent, parts), "print(*sys.modules)"])
    command = [sys.executable, "-c", program, server.url]
    return set(subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout.split())


@pytest.mark.smoke
def test_defining_tasks_imports_neither_client_nor_worker(server: RealServer) -> None:
    assert not run(server, APP) & {
        "echomq.engine.session",
        "echomq.engine.worker",
        "echomq.embedded",
        "asyncio",
        "ssl",
        "psutil",
    }


def test_sync_enqueue_imports_no_other_clients(server: RealServer) -> None:
    modules = run(server, APP, "ping.enqueue(); ping.enqueue_many([ping.message(2)]); app.close()")
    assert not modules & {"echomq.wiring.backend", "echomq.features.admin", "echomq.features.workflows"}


@pytest.mark.parametrize("first_use", ["app.open()", "asyncio.run(ping.aenqueue())"])
def test_long_lived_producer_imports_all_clients_at_once(server: RealServer, first_use: str) -> None:
    program = f"""
        import asyncio
        {first_use}
        imported = set(sys.modules)
        asyncio.run(ping.enqueue().astatus())
        app.inspector().queues()
        app.bulk()
        assert not [name for name in set(sys.modules) - imported if name.startswith("echomq")]
    """
    run(server, APP, program)


def test_packages_that_a_producer_loads_do_not_import_their_modules(server: RealServer) -> None:
    """Otherwise, a thread that imports such a package can deadlock with one that imports its module."""
    modules = run(server, "import sys, echomq.app, echomq.wiring.backend")
    packages = {name.rpartition(".")[0] for name in modules if name.startswith("echomq.")}
    added = run(server, f"import sys, {', '.join(packages)}") - run(server, "import sys, echomq")
    assert {name for name in added if name.startswith("echomq.")} <= packages


def test_producer_does_not_import_worker(server: RealServer) -> None:
    program = """
        import asyncio, echomq.contrib.sentry, echomq.observability.opentelemetry, echomq.workflows
        ping.enqueue().status()
        asyncio.run(ping.aenqueue())
        echomq.workflows.chain(ping.node()).enqueue()
    """
    assert not run(server, APP, program) & {"echomq.engine.worker", "psutil"}


def test_worker_does_not_import_sentry(server: RealServer) -> None:
    program = """
        import asyncio
        from echomq import Worker

        @app.task(name="fail", max_attempts=1)
        def fail() -> None:
            raise ValueError

        async def main():
            async with app, Worker(app):
                await fail.aenqueue()
                while not (await app.ajobs("imports").counts(("dead",)))["dead"]:
                    await asyncio.sleep(0.01)

        asyncio.run(main())
    """
    assert "sentry_sdk" not in run(server, APP, program)


def test_django_producer_does_not_import_worker(server: RealServer) -> None:
    program = """
        import sys, django
        from django.conf import settings
        settings.configure(INSTALLED_APPS=["echomq.contrib.django"], ECHOMQ={"URL": sys.argv[1]})
        django.setup()
        from echomq.contrib.django import task
        @task(name="ping")
        def ping() -> None: ...
        assert "echomq.engine.session" not in sys.modules
        ping.enqueue()
    """
    assert "echomq.engine.worker" not in run(server, program)


def test_threads_that_race_to_first_use_share_one_session(server: RealServer) -> None:
    program = """
        barrier, sessions = threading.Barrier(8), []
        def use():
            barrier.wait()
            sessions.append(state_of(app).session)
            ping.enqueue()
        threads = [threading.Thread(target=use) for _ in range(8)]
        for thread in threads: thread.start()
        for thread in threads: thread.join()
        assert sessions == [state_of(app).session] * 8
    """
    run(server, APP, program)


@pytest.mark.parametrize("module", ["echomq.engine.session.session", "echomq.wiring.clients_sync"])
def test_child_forked_during_first_use_can_enqueue(server: RealServer, module: str) -> None:
    program = f"""
        import signal, warnings
        warnings.simplefilter("ignore", DeprecationWarning)
        importing, forking = threading.Event(), threading.Event()

        def pause_import(event, args):
            if event == "import" and args[0] == {module!r}:
                importing.set()
                forking.wait()

        sys.addaudithook(pause_import)
        os.register_at_fork(before=forking.set)
        threading.Thread(target=lambda: ping.enqueue().status()).start()
        importing.wait()
        if (pid := os.fork()) == 0:
            signal.alarm(30)
            ping.enqueue().status()
            os._exit(0)
        assert os.waitpid(pid, 0)[1] == 0
    """
    run(server, APP, program)


@pytest.mark.parametrize("package", ["echomq", "echomq.tasks"])
def test_lazy_exports_are_listed_and_importable(server: RealServer, package: str) -> None:
    program = f"""
        import sys, {package} as package
        assert set(package.__all__) <= set(dir(package))
        assert not hasattr(package, "missing")
        from {package} import *
    """
    run(server, program)
