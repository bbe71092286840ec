"""Durable enqueues, and what a rollback does to claims and completions."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from echomq import ConnectionOptions, Context, Durability, EchoMQ, OutcomeUnknownError, Worker
from echomq.app import state_of
from echomq.engine.session import registrar
from echomq.errors import DisconnectedError, DurabilityError, InvalidOptionError
from echomq.features.queue_clients.advance_aio import AsyncFlowAdvancer
from echomq.protocol import Completed, Finished, Gone, Stale
from echomq.protocol.queries.records import StoredJob
from echomq.testing import memory_app, server_app
from tests.integration.engine.helpers import LEASE_MS, claim_one, define_double
from tests.integration.engine.producer.test_enqueue_retry import PATIENT, both, call
from tests.support.connection import RawConnection, count_calls, execute
from tests.support.servers import RealServer, valkey_server
from tests.support.topologies import wait_until
from tests.support.workers import fast_options, running_worker, until, wait_for_counts
from tests.support.workflows import WORKFLOW, advance_all, node

REPLICATED = Durability("replicated", timeout=PATIENT)
IMPATIENT = Durability("replicated", timeout=0.1)


def has_waitaof(server: RealServer) -> bool:
    return bool(execute(server, "COMMAND", "INFO", "waitaof") != [None])


def replicate(replica: RealServer, primary: RealServer) -> None:
    execute(replica, "REPLICAOF", "127.0.0.1", primary.port)
    wait_until(lambda: b"master_link_status:up" in execute(replica, "INFO", "replication"), "the replica")
    wait_for_replication(primary)


def wait_for_replication(primary: RealServer) -> None:
    with RawConnection(primary.unix_path) as connection:
        connection.execute("SET", "sync", "1")
        wait_until(lambda: connection.execute("WAIT", 1, 1000) == 1, "replication")


class Pair:
    """A primary and its replica."""

    def __init__(self, primary: RealServer, replica: RealServer) -> None:
        self.primary, self.replica = primary, replica

    @contextlib.contextmanager
    def lagging(self) -> Iterator[None]:
        self.replica.freeze()
        try:
            yield
        finally:
            self.replica.thaw()

    @contextlib.contextmanager
    def rolled_back(self) -> Iterator[None]:
        """Lose the writes of the block, as a failover does, but keep the primary's address."""
        wait_for_replication(self.primary)
        execute(self.replica, "REPLICAOF", "NO", "ONE")
        yield
        execute(self.primary, "REPLICAOF", "127.0.0.1", self.replica.port)
        wait_until(lambda: b"master_link_status:up" in execute(self.primary, "INFO", "replication"), "the rollback")
        execute(self.primary, "REPLICAOF", "NO", "ONE")
        replicate(self.replica, self.primary)

    def is_waiting(self) -> bool:
        return any(b"flags=b" in line and b"cmd=wait" in line for line in self._clients())

    def waits(self) -> int:
        return count_calls(self.primary, "wait")

    def _clients(self) -> list[bytes]:
        return list(execute(self.primary, "CLIENT", "LIST").splitlines())


@pytest.fixture(scope="module")
def pair() -> Iterator[Pair]:
    arguments = ("--repl-diskless-sync-delay", "0", "--hz", "100")
    with valkey_server(*arguments, tcp=True) as primary, valkey_server(*arguments, tcp=True, exclusive=True) as replica:
        replicate(replica, primary)
        yield Pair(primary, replica)


async def warm_up(app: EchoMQ, queue: str, *, is_sync: bool) -> Any:
    """Return a task whose connection has passed the availability check."""
    task = define_double(app, queue)
    while True:
        try:
            await call(task, "enqueue", 0, is_sync=is_sync)
        except (DurabilityError, OutcomeUnknownError) as error:  # A short wait on a busy machine.
            if not error.is_transient:
                raise
        else:
            return task


@both
@pytest.mark.parametrize("flush_scripts", [False, True])
async def test_enqueue_waits_for_the_replica_without_delaying_other_calls(
    pair: Pair, queue: str, flush_scripts: bool, is_sync: bool
) -> None:
    async with EchoMQ(pair.primary.url, durability=REPLICATED) as app:
        task = await warm_up(app, queue, is_sync=is_sync)
        if flush_scripts:
            execute(pair.primary, "SCRIPT", "FLUSH")
        with pair.lagging():
            enqueue = asyncio.ensure_future(call(task, "enqueue", 1, is_sync=is_sync))
            await asyncio.to_thread(wait_until, pair.is_waiting, "the wait")
            assert (await app.ajobs(queue).counts())["pending"] == 2
            await app.ajobs(queue).reap()
            assert not enqueue.done()
        handle = await enqueue
        assert execute(pair.replica, "EXISTS", app.ajobs(queue).keys.job(handle.job_id).decode()) == 1


async def test_workflow_submission_waits_for_the_replica(pair: Pair, queue: str) -> None:
    async with EchoMQ(pair.primary.url, durability=REPLICATED) as app:
        await warm_up(app, queue, is_sync=False)
        workflows = app.aworkflows(queue)
        with pair.lagging():
            submit = asyncio.ensure_future(workflows.submit(WORKFLOW, [node(1, queue=queue)], name="w", retention_ms=0))
            await asyncio.to_thread(wait_until, pair.is_waiting, "the wait")
            assert not submit.done()
        assert await submit
        assert execute(pair.replica, "HGET", workflows.keys.workflow(WORKFLOW).decode(), "state") == b"running"


@both
async def test_node_is_not_sent_to_another_queue_before_its_release_is_confirmed(
    pair: Pair, queue: str, is_sync: bool
) -> None:
    """The queues may be on different primaries, where a failover would undo the release but not the job."""
    other = f"{queue}-other"
    async with EchoMQ(pair.primary.url) as plain, EchoMQ(pair.primary.url, durability=REPLICATED) as app:
        await warm_up(app, queue, is_sync=is_sync)
        nodes = [node(1, queue=queue), node(2, 0, queue=queue), node(3, 1, queue=other)]
        await plain.aworkflows(queue).submit(WORKFLOW, nodes, name="w", retention_ms=0)

        async def finish_node_and_advance() -> None:
            claimed = claim_one(plain, queue)
            await plain.ajobs(queue).consumer.complete(claimed.job_id, claimed.token)
            await (
                asyncio.to_thread(advance_all, app.workflows(queue))
                if is_sync
                else AsyncFlowAdvancer(state_of(app).backend.aio.runner, app.ajobs(queue).keys).advance()
            )

        with pair.lagging():
            await finish_node_and_advance()  # The second node is on the same shard, so that needs no confirmation.
            advancing = asyncio.ensure_future(finish_node_and_advance())
            await asyncio.to_thread(wait_until, pair.is_waiting, "the wait")
            assert execute(pair.primary, "ZCARD", plain.ajobs(other).keys.pending.decode()) == 0
        await advancing
        assert execute(pair.primary, "ZCARD", plain.ajobs(other).keys.pending.decode()) == 1


@both
async def test_enqueue_is_confirmed_along_with_a_repeated_registration(
    pair: Pair, queue: str, monkeypatch: pytest.MonkeyPatch, is_sync: bool
) -> None:
    monkeypatch.setattr(registrar, "_INTERVAL_S", 0)
    async with EchoMQ(pair.primary.url, durability=REPLICATED, enqueue_retry_timeout=0) as app:
        task, jobs = define_double(app, queue), app.ajobs(queue)
        handles = [await call(task, "enqueue", number, is_sync=is_sync) for number in range(3)]
        assert execute(pair.replica, "EXISTS", *(jobs.keys.job(handle.job_id).decode() for handle in handles)) == 3
        assert execute(pair.primary, "EXISTS", jobs.keys.barrier.decode()) == 0
        assert queue in await app.ainspector().queues()


@both
async def test_concurrent_enqueues_share_a_wait(pair: Pair, queue: str, is_sync: bool) -> None:
    callers = 40
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(callers + 1))
    async with EchoMQ(pair.primary.url, durability=REPLICATED) as app:
        task = await warm_up(app, queue, is_sync=is_sync)
        before = pair.waits()
        with pair.lagging():
            calls = asyncio.gather(*(call(task, "enqueue", number, is_sync=is_sync) for number in range(callers)))
            await asyncio.to_thread(wait_until, pair.is_waiting, "the wait")
        handles = await calls
        assert pair.waits() - before <= callers // 2
        rows = await app.ajobs(queue).get_jobs([handle.job_id for handle in handles])
        arguments = [app.registry.decode(row.payload).to_call_args({})[1] for row in rows if isinstance(row, StoredJob)]
        assert arguments == [{"number": number} for number in range(callers)]


@both
@pytest.mark.parametrize("is_duplicate", [False, True], ids=["new", "duplicate"])
async def test_unconfirmed_write_has_an_unknown_outcome(
    pair: Pair, queue: str, is_duplicate: bool, is_sync: bool
) -> None:
    async with EchoMQ(pair.primary.url, durability=IMPATIENT, enqueue_retry_timeout=0) as app:
        task = await warm_up(app, queue, is_sync=is_sync)
        job_id = await app.ajobs(queue).mint()
        with pair.lagging():
            if is_duplicate:  # Then the durable connection has no unreplicated write of its own.
                async with EchoMQ(pair.primary.url) as other:
                    await other.ajobs(queue).enqueue(b"x", job_id=job_id)
            with pytest.raises(OutcomeUnknownError) as caught:
                await call(task.options(job_id=job_id), "enqueue", 1, is_sync=is_sync)
        assert caught.value.job_id == str(job_id)


@pytest.mark.slow
@both
async def test_enqueue_rides_out_a_missing_replica(pair: Pair, queue: str, is_sync: bool) -> None:
    async with EchoMQ(pair.primary.url, durability=IMPATIENT, enqueue_retry_timeout=PATIENT) as app:
        task = await warm_up(app, queue, is_sync=is_sync)
        before = pair.waits()
        with pair.lagging():
            enqueue = asyncio.ensure_future(call(task, "enqueue", 1, is_sync=is_sync))
            await asyncio.to_thread(wait_until, lambda: pair.waits() >= before + 3, "a retry")
            assert not enqueue.done()
        assert (await enqueue).is_new
        assert (await app.ajobs(queue).counts())["pending"] == 2


@both
async def test_connection_lost_during_the_wait_is_retried(pair: Pair, queue: str, is_sync: bool) -> None:
    async with EchoMQ(pair.primary.url, durability=REPLICATED, enqueue_retry_timeout=PATIENT) as app:
        task = await warm_up(app, queue, is_sync=is_sync)
        with pair.lagging():
            enqueue = asyncio.ensure_future(call(task, "enqueue", 1, is_sync=is_sync))
            await asyncio.to_thread(wait_until, pair.is_waiting, "the wait")
            execute(pair.primary, "CLIENT", "KILL", "TYPE", "normal")
            await asyncio.to_thread(wait_until, pair.is_waiting, "the next wait")
            assert not enqueue.done()
        assert (await enqueue).is_new
        assert (await app.ajobs(queue).counts())["pending"] == 2


@both
@pytest.mark.parametrize("problem", ["no-aof", "no-replica", "no-permission"])
async def test_unavailable_level_is_rejected_before_writing(
    server: RealServer, app: EchoMQ, queue: str, problem: str, is_sync: bool
) -> None:
    execute(server, "ACL", "SETUSER", "nowait", "on", "nopass", "~*", "&*", "+@all", "-wait")
    url = server.url.replace("://", "://nowait:x@") if problem == "no-permission" else server.url
    durability = Durability("fsync") if problem == "no-aof" else IMPATIENT
    timeout = 0.2 if problem == "no-replica" else 3600
    for method, argument in (("enqueue", 1), ("enqueue_many", [(1,), (2,)])):
        async with EchoMQ(url, durability=durability, enqueue_retry_timeout=timeout) as durable:
            task = define_double(durable, queue)
            with pytest.raises(DurabilityError) as caught:
                await call(task, method, argument, is_sync=is_sync)
            assert caught.value.is_transient == (problem == "no-replica")
            with pytest.raises(DisconnectedError if problem == "no-replica" else DurabilityError):  # The breaker.
                await call(task, method, argument, is_sync=is_sync)
    assert (await app.ajobs(queue).counts())["pending"] == 0


@pytest.mark.slow
@both
async def test_fsync_waits_for_the_disk(queue: str, is_sync: bool) -> None:
    with valkey_server("--appendfsync", "always", persistent=True) as server:
        if not has_waitaof(server):
            pytest.skip("the server has no WAITAOF")
        async with EchoMQ(server.url, durability=Durability("fsync", timeout=0.2), enqueue_retry_timeout=0) as app:
            task = await warm_up(app, queue, is_sync=is_sync)
            execute(server, "CONFIG", "SET", "appendfsync", "no")
            with pytest.raises(OutcomeUnknownError):
                await call(task, "enqueue", 1, is_sync=is_sync)


@both
@pytest.mark.parametrize("resp", [2, 3])
async def test_fsync_requires_the_always_policy(queue: str, resp: int, is_sync: bool) -> None:
    """With `everysec`, Valkey answers WAITAOF before it has synced."""
    with valkey_server("--appendfsync", "everysec", persistent=True) as server:
        if not has_waitaof(server):
            pytest.skip("the server has no WAITAOF")
        async with EchoMQ(server.url, durability="fsync", connection=ConnectionOptions(resp=resp)) as app:
            task = define_double(app, queue)
            for _ in range(2):
                with pytest.raises(DurabilityError):
                    await call(task, "enqueue", 1, is_sync=is_sync)
            execute(server, "CONFIG", "SET", "appendfsync", "always")
            await call(task, "enqueue", 1, is_sync=is_sync)
            assert (await app.ajobs(queue).counts())["pending"] == 1


@both
async def test_fsync_trusts_a_server_without_config(queue: str, is_sync: bool) -> None:
    with valkey_server("--appendfsync", "always", "--rename-command", "CONFIG", "", persistent=True) as server:
        if not has_waitaof(server):
            pytest.skip("the server has no WAITAOF")
        async with EchoMQ(server.url, durability="fsync") as app:
            assert (await call(define_double(app, queue), "enqueue", 1, is_sync=is_sync)).is_new


@pytest.mark.slow
def test_embedded_server_supports_fsync(tmp_path: Path) -> None:
    with EchoMQ(embedded=True, home=tmp_path, environ={}, durability="fsync", enqueue_retry_timeout=PATIENT) as app:
        assert define_double(app, "q").enqueue(1).is_new
        [socket_path] = (path for path in tmp_path.rglob("*") if path.is_socket())
        with RawConnection(str(socket_path)) as connection:
            assert connection.execute("CONFIG", "GET", "appendfsync") == [b"appendfsync", b"always"]


@pytest.mark.slow
@both
async def test_embedded_server_refuses_replicated_without_retrying(tmp_path: Path, is_sync: bool) -> None:
    async with EchoMQ(embedded=True, home=tmp_path, environ={}, durability="replicated") as app:
        with pytest.raises(DurabilityError) as raised:
            await call(define_double(app, "q"), "enqueue", 1, is_sync=is_sync)
    assert not raised.value.is_transient


def test_test_helpers_ignore_the_level(server: RealServer, queue: str) -> None:
    app = EchoMQ("valkey://example.invalid", durability="replicated")
    task = define_double(app, queue)
    with memory_app(app):
        assert task.enqueue(1).is_new
    with server_app(server.url, app):
        assert task.enqueue(1).is_new


def test_invalid_settings_are_rejected() -> None:
    for arguments in (
        {"durability": "disk"},
        {"environ": {"ECHOMQ_DURABILITY": "fsync:2"}},
        {"enqueue_retry_timeout": -1},
    ):
        with pytest.raises(InvalidOptionError):
            EchoMQ("valkey://localhost", **arguments)
    for level, options in (("fsync", {"replicas": 2}), ("replicated", {"replicas": 0}), ("fsync", {"timeout": 0})):
        with pytest.raises(InvalidOptionError):
            Durability(level, **options)  # type: ignore[arg-type]


@pytest.mark.slow
def test_rolled_back_claim_cannot_complete_although_its_number_is_reissued(pair: Pair, queue: str) -> None:
    with EchoMQ(pair.primary.url) as app:
        jobs, lanes = app.jobs(queue), app.lanes(queue)
        lanes.set_limits("a", concurrency=1)
        job_id = jobs.enqueue(b"x", lane="a").job_id
        jobs.enqueue_many([b"y", b"z"], lane="a")
        with pair.rolled_back():
            first = claim_one(app, queue)
        assert isinstance(jobs.consumer.extend(job_id, first.token, lease_ms=LEASE_MS), Stale)
        assert isinstance(jobs.consumer.complete(job_id, first.token), Stale)

        second = claim_one(app, queue)
        assert (second.job_id, second.token) == (job_id, first.token)
        complete = partial(jobs.consumer.complete, job_id, result_ttl_ms=LEASE_MS)
        assert isinstance(complete(first.token, result=b"first"), Stale)
        assert isinstance(complete(second.token, result=b"second"), Completed)
        assert isinstance(complete(first.token, result=b"first"), Gone)
        result = jobs.get_result(job_id)
        assert isinstance(result, Finished)
        assert result.result == b"second"
        taken = jobs.consumer.take(lease_ms=LEASE_MS, size=10)
        assert len(taken.jobs) == 1, "the lane's slot must be freed exactly once"  # type: ignore[union-attr]


@pytest.mark.slow
def test_rolled_back_completion_runs_again_after_the_lease(pair: Pair, queue: str) -> None:
    with EchoMQ(pair.primary.url) as app:
        jobs = app.jobs(queue)
        job_id = jobs.enqueue(b"x").job_id
        first = claim_one(app, queue)
        jobs.consumer.extend(job_id, first.token, lease_ms=1)
        with pair.rolled_back():
            assert isinstance(jobs.consumer.complete(job_id, first.token), Completed)

        def is_reaped() -> bool:
            jobs.reap()
            return jobs.counts()["pending"] == 1

        wait_until(is_reaped, "the lease to expire")
        assert claim_one(app, queue).token == first.token + 1


@pytest.mark.slow
async def test_worker_that_claims_its_own_rolled_back_job_completes_it_once(pair: Pair, queue: str) -> None:
    attempts: list[int] = []
    finish = threading.Event()
    async with EchoMQ(pair.primary.url) as app:

        @app.task(queue=queue, executor="thread")  # The worker has to claim while the job runs.
        def hold(ctx: Context) -> int:
            attempts.append(ctx.attempt)
            finish.wait(PATIENT)
            return 1

        handle = await hold.aenqueue()
        worker = Worker(app, [queue], options=fast_options(lease=600))
        async with contextlib.AsyncExitStack() as stack:
            with pair.rolled_back():
                await stack.enter_async_context(running_worker(worker))
                stack.callback(finish.set)
                await until(lambda: attempts)
            await until(lambda: worker.stats.lost)
            await wait_for_counts(app.ajobs(queue), pending=0, active=1)
            assert attempts == [1]  # The new claim waits for the first run.
            finish.set()
            assert await handle.aresult(timeout=PATIENT) == 1
        assert attempts == [1, 1]
        await wait_for_counts(app.ajobs(queue), pending=0, active=0, dead=0)
        assert execute(pair.primary, "HGET", app.ajobs(queue).keys.base.decode() + "metrics:completed", "count") == b"1"
