"""The demo as a subprocess: output, exit codes and cleanup after signals."""

import contextlib
import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.helpers import SampleTree
from tests.support.connection import RawConnection
from tests.support.servers import RealServer
from tests.support.subprocesses import environ_without_settings, wait_for_exit

pytestmark = pytest.mark.slow

TIMEOUT_S = 60.0


@contextlib.contextmanager
def start_demo(server: RealServer, *arguments: str) -> Iterator["subprocess.Popen[str]"]:
    command = [sys.executable, "-m", "examples.demo", "--url", server.url, *arguments]
    environ = environ_without_settings()
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environ, start_new_session=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def read_until(process: "subprocess.Popen[str]", marker: str) -> str:
    """Read stderr up to and including the first line that contains `marker`."""
    assert process.stderr is not None
    output = ""
    for line in process.stderr:
        output += line
        if marker in line:
            return output
    raise AssertionError(f"the demo exited without printing {marker!r}:\n{output}")


def demo_keys(server: RealServer) -> list[bytes]:
    with RawConnection(server.unix_path) as connection:
        keys = connection.execute("KEYS", "emq:{demo-*")
        assert isinstance(keys, list)
        return keys


def test_prints_json_to_stdout_and_progress_to_stderr(real_server: RealServer, tree: SampleTree) -> None:
    with start_demo(real_server, str(tree.directory), "--json") as process:
        out, err = process.communicate(timeout=TIMEOUT_S)

    assert process.returncode == 0, err
    report = json.loads(out)
    assert report["ok"] is True
    assert report["files"] == report["results"] == len(tree.files)
    assert report["killed"] is True
    assert report["recovered"] >= report["held"] == report["held_recovered"] >= 1
    assert "with SIGKILL" in err
    assert re.search(rf"\d+ of {len(tree.files)} done", err)
    assert [(lane["lane"], lane["files"]) for lane in report["lanes"][:2]] == [("plain", 300), (None, 11)]
    assert demo_keys(real_server) == []


def test_prints_text_summary(real_server: RealServer, tree: SampleTree) -> None:
    with start_demo(real_server, str(tree.directory)) as process:
        out, err = process.communicate(timeout=TIMEOUT_S)

    assert process.returncode == 0, err
    assert f"{len(tree.files)} files, {len(tree.files)} results, 0 lost, 0 mismatched\n" in out
    assert re.search(r"^plain +300 +[\d,]+ ms +[\d,]+ ms$", out, re.MULTILINE)
    assert re.search(r"^\(no folder\) +11 ", out, re.MULTILINE)
    assert out.endswith("OK: no jobs were lost and all results are correct.\n")


@pytest.mark.extended
def test_limit_truncates_file_list(real_server: RealServer, tree: SampleTree) -> None:
    with start_demo(real_server, str(tree.directory), "--limit", "20", "--json") as process:
        out, err = process.communicate(timeout=TIMEOUT_S)

    assert process.returncode == 0, err
    assert json.loads(out)["files"] == 20
    assert "use --limit" in err


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
@pytest.mark.parametrize("marker", ["Computed the expected", "Started 2 workers", "with SIGKILL"])
@pytest.mark.sample(2)
def test_interrupt_cleans_up_processes_and_keys(
    real_server: RealServer, tree: SampleTree, number: signal.Signals, code: int, marker: str
) -> None:
    with start_demo(real_server, str(tree.directory)) as process:
        output = read_until(process, marker)
        process.send_signal(number)
        _, err = process.communicate(timeout=TIMEOUT_S)

    assert process.returncode == code, err
    assert "Traceback" not in err
    wait_for_exit(*map(int, re.findall(r"pid (\d+)", output)))
    assert demo_keys(real_server) == []


@pytest.mark.smoke
def test_workers_exit_when_demo_is_killed(real_server: RealServer, tree: SampleTree) -> None:
    with start_demo(real_server, str(tree.directory)) as process:
        match = re.search(r"pid (\d+), pid (\d+)", read_until(process, "Started 2 workers"))
        assert match is not None
        process.kill()

        wait_for_exit(*map(int, match.groups()))

    # A killed demo cannot delete its queue.
    with RawConnection(real_server.unix_path) as connection:
        for key in demo_keys(real_server):
            connection.execute("DEL", key)


def test_missing_directory_is_usage_error(real_server: RealServer, tmp_path: Path) -> None:
    with start_demo(real_server, str(tmp_path / "missing")) as process:
        out, err = process.communicate(timeout=TIMEOUT_S)

    assert (process.returncode, out) == (2, "")
    assert err.startswith(f"demo: {tmp_path / 'missing'} is not a directory")
    assert "Traceback" not in err
