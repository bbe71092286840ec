"""The pytest plugin, exercised in pytest subprocesses."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

pytest_plugins = ["pytester"]

ROOT = Path(__file__).resolve().parents[3]
OPTIONS = ("-p", "_echomq_pytest", "-p", "pytest_asyncio.plugin", "-p", "no:cacheprovider", "-W", "error", "-v")
INI = "[pytest]\nasyncio_mode = strict\nasyncio_default_fixture_loop_scope = function\n"
TASKS = """
from echomq import EchoMQ

app = EchoMQ("unix:///nowhere/at/all.sock")
_jobs = app.jobs("mail")

@app.task(name="welcome", queue="mail", max_attempts=2, backoff=5)
async def welcome(user_id: int) -> str:
    if user_id < 0:
        raise LookupError("nobody")
    return f"welcome {user_id}"

def sign_up(user_id):
    return welcome.enqueue(user_id)
"""
CONFTEST = """
import pytest

@pytest.fixture
def echomq_application():
    from tasks import app
    return app
"""


@pytest.fixture
def project(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> pytest.Pytester:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini(INI)
    pytester.makepyfile(tasks=TASKS)
    pytester.makeconftest(CONFTEST)
    return pytester


@pytest.mark.slow
def test_echomq_app_is_empty_for_each_test(project: pytest.Pytester) -> None:
    project.makepyfile(
        """
        import asyncio
        import pytest
        from tasks import app, sign_up, welcome

        @pytest.mark.parametrize("user_id", [1, 2])
        def test_sync(echomq_app, user_id):
            assert echomq_app.app is app
            handle = sign_up(user_id)
            echomq_app.assert_enqueued_once(welcome, user_id)
            echomq_app.drain()
            assert handle.result(timeout=0) == f"welcome {user_id}"

        @pytest.mark.asyncio
        async def test_asyncio(echomq_app):
            handle = await welcome.aenqueue(3)
            await echomq_app.adrain()
            assert await handle.aresult(timeout=1) == "welcome 3"
            echomq_app.clock.advance(60)
        """
    )
    project.runpytest_subprocess(*OPTIONS).assert_outcomes(passed=3)


@pytest.mark.slow
def test_no_test_reaches_the_real_server(project: pytest.Pytester) -> None:
    """The application's own server does not exist, so an enqueue there would fail."""
    project.makepyfile(
        test_without_fixture="""
        import pytest
        from echomq.errors import ValidationError
        from echomq.testing import memory_app
        from tasks import app, sign_up, welcome

        @pytest.fixture
        def user():
            sign_up(1)

        def test_plain():
            assert sign_up(1).status().state == "pending"

        def test_earlier_fixture(user, echomq_app):
            echomq_app.assert_enqueued_once(welcome, 1)

        class TestWiderScope:
            @pytest.fixture(scope="class")
            @classmethod
            def shared(cls):
                with memory_app(app) as test:
                    yield test

            def test_keeps_its_server(self, shared):
                sign_up(2)
                assert len(shared.drain().for_task(welcome)) == 1

        class TestAutouse:
            @pytest.fixture(autouse=True)
            def configure(self):
                self.application = app
                with pytest.raises(ValidationError):
                    sign_up(1)

            @pytest.fixture
            def echomq_application(self):
                return self.application

            def test_comes_first(self):
                assert sign_up(1).status().state == "pending"

        class TestParameters:
            @pytest.fixture(params=[1, 2])
            def echomq_application(self):
                return app

            def test_is_refused(self):
                with pytest.raises(ValidationError):
                    sign_up(1)

            def test_asks(self, user, echomq_app):
                echomq_app.assert_enqueued_once(welcome, 1)
        """
    )
    project.runpytest_subprocess(*OPTIONS).assert_outcomes(passed=7)


@pytest.mark.slow
def test_tracebacks_show_only_user_code(project: pytest.Pytester) -> None:
    project.makepyfile(
        """
        from tasks import sign_up, welcome

        def test_wrong(echomq_app):
            sign_up(7)
            echomq_app.assert_enqueued(welcome, 8)

        def test_broken(echomq_app):
            sign_up(-1)
            echomq_app.drain()
        """
    )
    result = project.runpytest_subprocess(*OPTIONS, "-p", "no:randomly")
    result.assert_outcomes(failed=2)
    result.stdout.fnmatch_lines(
        [
            ">       echomq_app.assert_enqueued(welcome, 8)",
            "E       AssertionError: Expected a job matching welcome(user_id=8), found 0.*",
            "E         welcome(user_id=7)",
            "*tasks.py:9: LookupError*",
        ]
    )
    result.stdout.fnmatch_lines(["E * echomq: welcome JOB* attempt 1: retried (next attempt in 5s)*"])
    for hidden in ("*failure_message*", "*executor.py*", "*asyncio/*", "*testing/app.py*"):
        result.stdout.no_fnmatch_line(hidden)


@pytest.mark.slow
def test_private_server_is_shared_and_cleared_between_tests(project: pytest.Pytester) -> None:
    project.makepyfile(
        """
        import os
        import pytest
        from echomq import Worker
        from tasks import app, sign_up, welcome

        urls = set()

        @pytest.mark.parametrize("user_id", [1, 2])
        def test_sync(echomq_real_app, echomq_server, user_id):
            assert echomq_real_app.app is app
            urls.add(echomq_server.url)
            assert echomq_real_app.enqueued() == []
            handle = sign_up(user_id)
            echomq_real_app.assert_enqueued_once(welcome, user_id)
            with pytest.raises(AssertionError):
                echomq_real_app.assert_enqueued(welcome, 9)
            echomq_real_app.drain()
            assert handle.result(timeout=5) == f"welcome {user_id}"
            welcome.options(delay=60).enqueue(user_id)
            echomq_real_app.assert_enqueued_once(welcome.options(delay=60), user_id)
            assert len(urls) == 1

        @pytest.mark.asyncio
        async def test_worker(echomq_real_app):
            worker = Worker(app)

            handle = await welcome.aenqueue(3)
            import asyncio
            running = asyncio.create_task(worker.arun())
            assert await handle.aresult(timeout=20) == "welcome 3"
            worker.stop()
            await running

        @pytest.mark.asyncio
        async def test_drain(echomq_real_app):
            handle = await welcome.aenqueue(-3)
            with pytest.raises(LookupError):
                await echomq_real_app.adrain()
            assert (await handle.astatus()).state == "retrying"
            await app.aclose()
        """
    )
    project.runpytest_subprocess(*OPTIONS).assert_outcomes(passed=4)


@pytest.mark.slow
def test_default_application_fixture(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini(INI)
    pytester.makepyfile(
        """
        def test_it(echomq_app):
            @echomq_app.app.task
            def add(a: int, b: int) -> int:
                return a + b

            handle = add.enqueue(1, 2)
            echomq_app.drain()
            assert handle.result(timeout=0) == 3
        """
    )
    pytester.runpytest_subprocess(*OPTIONS).assert_outcomes(passed=1)


@pytest.mark.slow
def test_fixtures_are_listed(project: pytest.Pytester) -> None:
    result = project.runpytest_subprocess(*OPTIONS, "--fixtures")
    for name in ("echomq_application", "echomq_app", "echomq_eager", "echomq_server *session*", "echomq_real_app"):
        result.stdout.fnmatch_lines([f"{name}*_echomq_pytest.py*"])


def test_plugin_has_an_entry_point() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["entry-points"]["pytest11"] == {"echomq": "_echomq_pytest"}
    assert not any("pytest" in requirement for requirement in project["dependencies"])


@pytest.mark.slow
def test_loading_the_plugin_does_not_import_echomq() -> None:
    script = "import sys; import _echomq_pytest; assert 'echomq' not in sys.modules"
    subprocess.run([sys.executable, "-W", "error", "-c", script], check=True, timeout=60)


@pytest.mark.slow
def test_testing_package_imports_without_pytest_and_lupa() -> None:
    script = "import sys; sys.modules.update(pytest=None, lupa=None); import echomq.testing; echomq.testing.memory_app"
    subprocess.run([sys.executable, "-W", "error", "-c", script], check=True, timeout=60)
