"""Run Celery's own task and canvas tests on stock Celery and on `echomq worker`, and compare the outcomes.

    python -m tests.celery_suite [--deterministic] [PYTEST_OPTION...]

The tests come from the source distribution of the installed Celery version. Each runs once: those that Celery marks as
flaky are not repeated. The command fails if a test passes only on stock Celery, unless it is in `IN_PROCESS`. The last
line of the output has the numbers of tests that passed.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from importlib.metadata import version
from pathlib import Path
from typing import Final

from tests.support.servers import valkey_server

ROOT: Final = Path(__file__).parents[2]
BUILD: Final = ROOT / "build" / "celery-suite"
FILES: Final = ("t/integration/test_tasks.py", "t/integration/test_canvas.py")
SETTINGS: Final = {"stock": {}, "echomq": {"broker_transport": "echomq.contrib.celery:Transport"}}

# Celery runs its worker in a thread of the test process. These tests depend on that, and fail with `celery worker` too.
IN_PROCESS: Final = (
    # They read or change the worker's global variables.
    "test_tasks::test_revoked_by_headers_simple_canvas",
    "test_tasks::test_send_task_without_ignore_result_stores_result",
    "test_tasks::test_send_task_without_ignore_result_uses_task_ignore_result",
    "test_task_redis_result_backend::test_retry_preserves_ignore_result_false",
    "test_task_redis_result_backend::test_retry_preserves_ignore_result_true",
    # They read its log records.
    "test_trace_log_arguments::test_task_failed",
    "test_trace_log_arguments::test_task_success",
    # They connect to its `task_received` signal.
    "test_signal_bound_method_receivers::test_disconnect_leaves_other_instance_connected",
    "test_signal_bound_method_receivers::test_each_instance_receives",
    "test_signal_bound_method_receivers::test_other_instance_receives_after_garbage_collection",
    "test_stamping_mechanism::test_err_linking_stamped_sig",
    "test_stamping_mechanism::test_linking_stamped_sig",
    "test_stamping_mechanism::test_task_received_has_access_to_stamps",
    "test_task_replacement::test_replaced_task_nesting_chain",
    "test_task_replacement::test_replaced_task_nesting_level_0",
    "test_task_replacement::test_replaced_task_nesting_level_1",
)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--deterministic", action="store_true", help="only the tests that selection.py accepts")
    options, pytest_options = parser.parse_known_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stops the servers and workers too.
    archive = download()
    if options.deterministic:
        pytest_options += ["-p", "tests.celery_suite.selection"]
    with ExitStack() as stack:
        for process in [stack.enter_context(start(name, archive, pytest_options)) for name in SETTINGS]:
            process.wait()
    stock, echomq = (read_passed(name) for name in SETTINGS)
    failed = sorted(test for test in stock - echomq if test not in IN_PROCESS)
    if failed or not stock:
        print((BUILD / ("echomq" if stock else "stock") / "pytest.log").read_text())
    for test in sorted(stock - echomq):
        print("FAILED" if test in failed else "needs an in-process worker:", test)
    print(f"The logs are in {BUILD}.")
    print(json.dumps({"stock": len(stock), "echomq": len(echomq)}))
    return 1 if failed or not stock else 0


def download() -> Path:
    """Return Celery's source distribution."""
    archive = BUILD / f"celery-{version('celery')}.tar.gz"
    if not archive.exists():
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", "celery"]
        subprocess.run([*pip, "--dest", str(BUILD), f"celery=={version('celery')}"], check=True)
    return archive


@contextmanager
def start(name: str, archive: Path, pytest_options: list[str]) -> Iterator["subprocess.Popen[bytes]"]:
    """Run pytest with a server and a copy of the tests of its own."""
    directory = BUILD / name
    shutil.rmtree(directory, ignore_errors=True)
    with tarfile.open(archive) as files:
        for member in files:
            member.name = member.name.partition("/")[2]
            if member.name.startswith(("t/", "pyproject.toml")):
                files.extract(member, directory, filter="data")
    (directory / "integration-tests-config.json").write_text(json.dumps(SETTINGS[name]))
    (directory / "passed.txt").touch()
    plugins = ["-p", "pytest_timeout", "-p", "celery.contrib.pytest", "-p", "tests.celery_suite.plugin"]
    command = [sys.executable, "-m", "pytest", *plugins, "-v", "--tb=short", "--timeout=300", *FILES, *pytest_options]
    if name == "echomq":  # Some of them would hang.
        command += [f"--deselect={file}::{test}" for file in FILES for test in IN_PROCESS]
    with valkey_server(tcp=True) as server, (directory / "pytest.log").open("wb") as log:
        environ = os.environ | {
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTHONPATH": str(ROOT),
            "REDIS_HOST": "127.0.0.1",
            "REDIS_PORT": str(server.port),
            "TEST_BROKER": f"redis://127.0.0.1:{server.port}",
            "TEST_BACKEND": f"redis://127.0.0.1:{server.port}",
        }
        with subprocess.Popen(command, cwd=directory, env=environ, stdout=log, stderr=log, process_group=0) as process:
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


def read_passed(name: str) -> set[str]:
    """Return the tests that passed, as `class::function[parameters]`."""
    return {line.partition("::")[2] for line in (BUILD / name / "passed.txt").read_text().splitlines()}


if __name__ == "__main__":
    sys.exit(main())
