"""What `/ready` and the doctor say about a real worker whose writes keep failing."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from echomq import EchoMQ
from tests.faults.runtime.helpers import WorkerCommand, get, health_port, start_worker, wait_for_status
from tests.support.servers import RealServer, valkey_server
from tests.support.topologies import cluster_deployment
from tests.support.workers import eventually, until

pytestmark = pytest.mark.slow


@dataclass
class WatchedWorker:
    command: WorkerCommand
    port: int
    pid: int

    async def wait_until_unready(self, cause: str) -> None:
        async def names_cause() -> bool:
            (error,) = (await wait_for_status(self.port, "/ready", 503))["errors"]
            return "have been failing" in error and cause in error

        await eventually(names_cause)
        assert (await get(self.port, "/live"))[0] == 200

    async def wait_until_ready(self) -> None:
        body = await wait_for_status(self.port, "/ready", 200)
        assert [process["pid"] for process in body["processes"]] == [self.pid]


@asynccontextmanager
async def watch_worker(url: str, queues: str = "mail", **environ: Any) -> AsyncIterator[WatchedWorker]:
    async with start_worker(url, "--health-port", "0", "--concurrency", "1", "--queues", queues, **environ) as command:
        port = await health_port(command)
        body = await wait_for_status(port, "/ready", 200)
        async with EchoMQ(url) as app:

            async def is_listed() -> bool:
                return bool(await app.ainspector().workers())

            await eventually(is_listed)
        yield WatchedWorker(command, port, body["processes"][0]["pid"])


async def wait_for_doctor(url: str, *, findings: int) -> list[dict[str, Any]]:
    """Wait until the doctor has this many findings about workers, and return them."""
    found: list[dict[str, Any]] = []

    async def has_findings() -> bool:
        command = (sys.executable, "-m", "echomq", "doctor", "--url", url, "--json")
        output, _ = await (await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)).communicate()
        checks = json.loads(output)["checks"]
        found[:] = [each for each in checks if each["facts"].keys() & {"worker", "workers"}]
        return len(found) == findings

    await eventually(has_findings)
    return found


async def sleep(seconds: float) -> None:
    """Has the signature of the worker's task."""


@pytest.fixture
def primary() -> Iterator[RealServer]:
    with valkey_server("--repl-diskless-sync-delay", "0", tcp=True, exclusive=True) as started:
        yield started


async def test_unconfirmed_claim_fails_readiness_until_the_replica_returns_to_an_empty_queue(
    primary: RealServer,
) -> None:
    url = primary.tcp_url
    with valkey_server("--replicaof", "127.0.0.1", str(primary.port), exclusive=True, tcp=True) as replica:
        await until(lambda: b"state=online" in primary.execute("INFO", "replication"))
        async with watch_worker(url, ECHOMQ_DURABILITY="replicated") as worker, EchoMQ(url) as app:
            replica.freeze()
            job = await app.task(name="sleep", queue="mail")(sleep).aenqueue(0)
            await worker.command.wait_for_log("required replicas")
            await job.acancel()
            await worker.wait_until_unready("replicas")
            (finding,) = await wait_for_doctor(url, findings=1)
            assert (finding["level"], finding["facts"]["code"]) == ("problem", "worker_not_ready")
            assert f":{worker.pid} " in finding["message"]
            assert "replicas" in finding["message"]
            assert "worker_not_ready" in [each.code for each in await app.ainspector().health("mail")]

            replica.thaw()
            await worker.wait_until_ready()
            await wait_for_doctor(url, findings=0)


@pytest.mark.parametrize(
    ("fault", "cure", "cause"),
    [
        ("CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0", "NOREPLICAS"),
        pytest.param("REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE", "READONLY", marks=pytest.mark.extended),
        pytest.param("ACL SETUSER w -@write", "ACL SETUSER w +@all", "NOPERM", marks=pytest.mark.extended),
    ],
)
async def test_idle_worker_that_cannot_even_report_is_named_by_the_doctor(
    primary: RealServer, fault: str, cure: str, cause: str
) -> None:
    primary.execute("ACL", "SETUSER", "w", "on", ">secret", "~*", "&*", "+@all")
    async with watch_worker(primary.tcp_url.replace("://", "://w:secret@"), "mail,bills") as worker:
        primary.execute(*fault.split())
        await worker.wait_until_unready(cause)
        (finding,) = await wait_for_doctor(primary.url, findings=1)
        assert f":{worker.pid}:" in finding["facts"]["workers"][0]

        primary.execute(*cure.split())
        await worker.wait_until_ready()
        await wait_for_doctor(primary.url, findings=0)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fault", "cure", "cause"),
    [
        ("CLIENT PAUSE 200000 WRITE", "CLIENT UNPAUSE", "paused"),
        ("ACL SETUSER default -zscore", "ACL SETUSER default +zscore", "permissions"),  # Test writes still succeed.
    ],
)
async def test_worker_without_a_free_slot_notices_failing_writes(
    primary: RealServer, fault: str, cure: str, cause: str
) -> None:
    async with watch_worker(primary.tcp_url) as worker, EchoMQ(primary.url) as app:
        await app.task(name="sleep", queue="mail")(sleep).aenqueue(300)
        await worker.command.wait_for_output("sleeping")
        primary.execute(*fault.split())
        await worker.wait_until_unready(cause)
        primary.execute(*cure.split())
        await worker.wait_until_ready()


@pytest.mark.extended
async def test_one_failed_cluster_node_fails_readiness() -> None:
    with cluster_deployment() as cluster:
        url, node = cluster.url, cluster.other_primary(b"{emq}")
        working, failing = cluster.queue_on(cluster.owner(b"{emq}")), cluster.queue_on(node)
        async with watch_worker(url, f"{working},{failing}") as worker:
            node.kill()
            await worker.wait_until_unready(f"queue {failing} ")
            (finding,) = await wait_for_doctor(url, findings=1)
            assert node.address in finding["message"]
            node.start()
            await worker.wait_until_ready()
