"""One worker process: signals, the report, exit codes, logs, and what a process does as the first of its machine."""

import json
import os
import signal
from pathlib import Path
from types import ModuleType

import pytest

from echomq import JobFailedError
from echomq.protocol.states import JobState
from tests.faults.runtime.helpers import PATIENCE_S, parse_report, start_worker
from tests.support.server_probe import open_probe
from tests.support.servers import RealServer

JSON = ("--log-format", "json")
HOUR = ("--grace", "3600", "--lease", "300")


async def test_the_first_signal_lets_jobs_finish_and_hands_back_the_rest(server: RealServer, shop: ModuleType) -> None:
    waiting = await shop.wait.enqueue()
    async with start_worker(server.url, *JSON, "--grace", "0.1") as worker:
        await worker.wait_for_output("waits")
        worker.signal(signal.SIGTERM)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert report["jobs"]["released"] == [str(waiting.job_id)]
    assert report["why"] == "told to"
    assert await shop.app.jobs("mail").get_state(waiting.job_id) is JobState.PENDING


async def test_a_job_that_is_cancelled_during_the_grace_ends_and_the_worker_with_it(
    server: RealServer, shop: ModuleType
) -> None:
    waiting = await shop.wait.enqueue()
    async with start_worker(server.url, *JSON, *HOUR) as worker, open_probe(server) as probe:
        await worker.wait_for_output("waits")
        await probe.wait_for_blocked(2)  # one link for each queue of the shop
        worker.signal(signal.SIGTERM)
        await probe.wait_for_blocked(0)
        await waiting.cancel("not wanted")
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert report["jobs"]["released"] == []
    with pytest.raises(JobFailedError, match="not wanted"):
        await waiting.result(timeout=PATIENCE_S)


async def test_the_second_signal_ends_it_at_once(server: RealServer, shop: ModuleType) -> None:
    waiting = await shop.wait.enqueue()
    async with start_worker(server.url, *HOUR) as worker:
        await worker.wait_for_output("waits")
        worker.signal(signal.SIGINT)
        assert (await worker.wait_for_log("told to stop")).endswith(
            "the worker is told to stop and lets 1 job finish, for 3600 s at most; a second signal hands back at once"
            " what still runs"
        )
        worker.signal(signal.SIGTERM)
        assert str(waiting.job_id) in await worker.wait_for_output("  handed back: ")
        assert await worker.exit_code() == 0
    assert await shop.app.jobs("mail").get_state(waiting.job_id) is JobState.PENDING


async def test_a_function_that_does_not_end_ends_with_the_process(server: RealServer, shop: ModuleType) -> None:
    stuck = await shop.stick.enqueue(3600.0)
    async with start_worker(server.url, *JSON, "--grace", "0") as worker:
        await worker.wait_for_output("sticks")
        worker.signal(signal.SIGTERM)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert str(stuck.job_id) in await worker.wait_for_log("ended by force")
        assert await worker.exit_code() == 1
    assert report["jobs"]["still_running"] == report["jobs"]["released"] == [str(stuck.job_id)]
    assert await shop.app.jobs("bills").get_state(stuck.job_id) is JobState.PENDING


async def test_a_fork_that_a_task_makes_ends_at_a_signal_and_stops_no_worker(
    server: RealServer, shop: ModuleType
) -> None:
    job = (await shop.end_a_fork.enqueue()).job_id
    async with start_worker(server.url) as worker:
        assert await worker.wait_for_output("the fork ended with") == "the fork ended with -15"
        await worker.wait_for_log(f"{job} attempt 1 is done")
        greeted = await shop.greet.enqueue("Ada")
        await worker.wait_for_log(f"{greeted.job_id} attempt 1 is done")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0


async def test_each_outcome_is_a_line_and_each_record_says_whose_it_is(server: RealServer, shop: ModuleType) -> None:
    greeted, failed, plain = await shop.greet.enqueue("Ada"), await shop.fail.enqueue(), await shop.stick.enqueue(0.0)
    async with start_worker(server.url, *JSON) as worker:
        for job in (greeted.job_id, plain.job_id):
            await worker.wait_for_log(f"{job} attempt 1 is done")
        await worker.wait_for_log(f"{failed.job_id} attempt 1 failed and is dead")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    lines = [json.loads(line) for line in worker.log]
    (said,) = [line for line in lines if line["message"] == "greets Ada"]
    assert {"logger": "shop", "level": "info", "customer": "Ada", "job": str(greeted.job_id)}.items() <= said.items()
    assert {"task": "greet", "queue": "mail", "attempt": 1, "process": worker.pid}.items() <= said.items()
    (in_thread,) = [line for line in lines if line["message"] == "sticks"]
    assert {"job": str(plain.job_id), "task": "stick", "queue": "bills"}.items() <= in_thread.items()
    outcomes = {
        line["job"]: line["level"] for line in lines if line["logger"].startswith("echomq.worker") and "job" in line
    }
    assert outcomes == {str(greeted.job_id): "info", str(failed.job_id): "error", str(plain.job_id): "info"}
    assert all("job" not in line for line in lines if "Worker started" in line["message"])


async def test_a_report_that_nobody_reads_is_in_the_log(server: RealServer, shop: ModuleType) -> None:
    # The shell closes the standard output of the command.
    async with start_worker(server.url, before=("/bin/sh", "-c", 'exec "$@" >&-', "sh")) as worker:
        await worker.wait_for_log("Worker started", times=2)
        worker.signal(signal.SIGTERM)
        await worker.wait_for_log("stopped (told to)")
        assert await worker.exit_code() == 0


async def test_only_the_queues_that_are_named_are_served(server: RealServer, shop: ModuleType) -> None:
    left = await shop.greet.enqueue("left")
    served = await shop.nothing.enqueue()
    async with start_worker(server.url, "--queues", "bills:3") as worker:
        await worker.wait_for_log(f"{served.job_id} attempt 1 is done")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert await shop.app.jobs("mail").get_state(left.job_id) is JobState.PENDING


async def test_a_server_that_is_away_is_a_sentence(tmp_path: Path) -> None:
    async with start_worker(f"unix://{tmp_path}/none.sock") as worker:
        assert await worker.exit_code() == 1
    assert len(worker.log) == 1, worker.log
    assert worker.log[0].startswith("echomq: ")


@pytest.mark.parametrize(
    ("app", "queues", "words"),
    [
        ("no.such:app", "mail", "there is no module no"),
        ("tests.faults.runtime.shop:ap", "mail", "(did you mean tests.faults.runtime.shop:app?)"),
        ("tests.faults.runtime.shop:app", "mial", "(did you mean mail?)"),
        ("tests.faults.runtime.shop:app", "mail:0", "the weight of mail"),
    ],
)
async def test_what_cannot_be_is_a_sentence(app: str, queues: str, words: str, server: RealServer) -> None:
    async with start_worker(server.url, "--queues", queues, app=app) as worker:
        assert await worker.exit_code() == 2
    assert words in worker.log[-1]
    assert len(worker.log) == 1


async def test_a_signal_while_the_application_is_imported_ends_it(server: RealServer, tmp_path: Path) -> None:
    (tmp_path / "slow_app.py").write_text("import os, time\nos.write(1, b'imports\\n')\ntime.sleep(3600)\n")
    async with start_worker(
        server.url, app="slow_app:app", cwd=tmp_path, PYTHONPATH=os.environ.get("PYTHONPATH", "")
    ) as worker:
        await worker.wait_for_output("imports")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 143
    assert worker.log == ["echomq: told to end"]


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ("raise RuntimeError('the database is down'); yield", "RuntimeError: the database is down"),
        ("open('/no/such/file'); yield", "FileNotFoundError: [Errno 2] No such file or directory: '/no/such/file'"),
        ("yield; raise RuntimeError('the pool was lost')", "RuntimeError: the pool was lost"),
    ],
)
async def test_a_lifespan_that_fails_is_named_with_its_error_and_its_line(
    server: RealServer, tmp_path: Path, body: str, error: str
) -> None:
    module = tmp_path / "down.py"
    module.write_text(
        "from echomq import EchoMQ\napp = EchoMQ()\n@app.task\ndef serve() -> None: ...\n"
        f"@app.lifespan\nasync def database():\n    {body}\n"
    )
    async with start_worker(
        server.url, "--burst", app="down:app", cwd=tmp_path, PYTHONPATH=os.environ.get("PYTHONPATH", "")
    ) as worker:
        assert await worker.exit_code() == 1
    at = next(number for number, line in enumerate(worker.log) if "the application's lifespan database failed" in line)
    assert worker.log[at + 1 :] == [
        "Traceback (most recent call last):",
        f'  File "{module}", line 7, in database',
        *(line for line in worker.log if line.startswith("    ")),
        error,
        f"echomq: the application's lifespan database failed at {module}:7, so the worker ended: {error}",
    ]
