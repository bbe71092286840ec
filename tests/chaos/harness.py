"""One chaos run: servers, workers and producers, one fault, and the evidence for the checker."""

import itertools
import re
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import msgspec

from echomq import JobFilter
from echomq.features.queue_clients.advance_sync import SyncFlowAdvancer
from tests.chaos.application import (
    FAILS_EVERY,
    FIRST_WITH_STEPS,
    PAUSED_LANE,
    SETTINGS_VARIABLE,
    Application,
    Settings,
    hold_marker,
)
from tests.chaos.checker import RECOVERY_MARGIN_S, resumed_at
from tests.chaos.clients import KilledProducer, Producer, Worker
from tests.chaos.graphs import DOOMED, workflow_of
from tests.chaos.history import (
    Attempt,
    Confirmed,
    Event,
    Fault,
    History,
    Leftover,
    Started,
    Stored,
    StoredWorkflow,
    Submitted,
    Unfinished,
)
from tests.chaos.outbox import Outbox
from tests.support.connection import RawConnection
from tests.support.servers import RealServer, valkey_server
from tests.support.topologies import (
    ClusterDeployment,
    SentinelDeployment,
    cluster_deployment,
    sentinel_deployment,
    wait_until,
)
from tests.support.workflows import advance_all

LEASE_S = 2.0
# Well beyond the bound, so that the report shows how slow a recovery was.
_PATIENCE_S = 4 * (LEASE_S + RECOVERY_MARGIN_S)
# The sequence numbers of messages are kept. They take one field per pair of shards.
_WORKFLOW_KEY = re.compile(rb"}:(workflow(?!s:sent|s:received)|flow:)|:(dependencies|processed|unsuccessful)$")


@dataclass
class Run:
    """What a scenario works with. Everything that it starts is stopped when `stack` closes."""

    stack: ExitStack
    directory: Path
    module: str | None
    durability: str
    sabotage: str | None
    servers: Sequence[RealServer] = ()
    workers: list[Worker] = field(default_factory=list)
    producers: list[Producer] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.history = History(self.directory)
        self._killed_producers: list[KilledProducer] = []
        self._cleanup_settings: Settings | None = None
        self._queues: Sequence[str] = ()
        self._outbox: Outbox | None = None

    def standalone(self, *, persistent: bool = False) -> RealServer:
        arguments = ["--loadmodule", self.module] if self.module else []
        arguments += ["--appendfsync", "always"] if persistent else []
        server = self.stack.enter_context(valkey_server(*arguments, tcp=True, persistent=persistent, exclusive=True))
        self._adopt([server])
        return server

    def sentinel(self, *, replicas: int = 1, failure_timeout_ms: int = 1000) -> SentinelDeployment:
        deployment = self.stack.enter_context(
            sentinel_deployment(replicas=replicas, failure_timeout_ms=failure_timeout_ms, module=self.module)
        )
        self._adopt(deployment.servers, deployment.sentinels)
        return deployment

    def cluster(self, *, failure_timeout_ms: int) -> ClusterDeployment:
        deployment = cluster_deployment(replicas=1, failure_timeout_ms=failure_timeout_ms, module=self.module)
        cluster = self.stack.enter_context(deployment)
        self._adopt(cluster.servers)
        return cluster

    def start_load(
        self, url: str, queues: Sequence[str] = ("jobs",), *, urls: Mapping[str, str] = {}, **options: Any
    ) -> None:
        """Start the workers and then the producers, and wait until jobs flow through all of them.

        `urls` has the workers and producers that reach the server in another way, and `options` are their `Settings`.
        """
        shards = options.setdefault("shards", {"workflows": 2})
        all_queues = tuple(dict.fromkeys([*queues, *shards]))
        options.setdefault("workflow_queues", all_queues)

        def settings(name: str) -> Settings:
            options.update(durability=self.durability, sabotage=self.sabotage)
            return Settings(name=name, url=urls.get(name, url), directory=str(self.directory), **options)

        self._cleanup_settings = msgspec.structs.replace(settings("cleanup"), durability="memory")
        self._queues = queues
        self._outbox = Outbox(self.directory) if options.get("outbox") else None
        with Application(settings("operator")).app as app:
            for queue in queues:
                app.lanes(queue).pause(PAUSED_LANE)
        arguments = ["tests.chaos.worker_app:app", "--queues", ",".join(all_queues), "--lease", str(LEASE_S)]
        arguments += ["--concurrency", "40", "--no-log-completed"]
        for name in ("worker-1", "worker-2"):
            environment = {SETTINGS_VARIABLE: msgspec.json.encode(settings(name)).decode()}
            self.workers.append(Worker(name, self.directory, arguments, environment))
            self.stack.callback(self.workers[-1].kill)
        for worker in self.workers:
            self._wait_for_log(worker, "Worker started")
        numbers, workflows = itertools.count(1), itertools.count(1)
        for kind in ("sync", "async", "outbox") if self._outbox else ("sync", "async"):
            self.producers.append(Producer(settings(kind), queues, numbers, workflows, kind=kind))
            self.stack.callback(self.producers[-1].close)
        self._killed_producers.append(KilledProducer(settings("killed"), workflows))
        self.stack.callback(self._killed_producers[-1].kill)
        wait_until(lambda: resumed_at(self.history.read(), 0).keys() >= set(self._clients), "the load to start")
        wait_until(lambda: self.events(Submitted), "a workflow to be submitted")
        time.sleep(0.3)

    @contextmanager
    def holding(self, name: str) -> Iterator[None]:
        """Keep the jobs that a worker starts during the block from finishing."""
        marker = hold_marker(self.directory, name)
        marker.touch()
        try:
            yield
        finally:
            marker.unlink()

    @contextmanager
    def idling(self) -> Iterator[None]:
        """Keep the producers from making calls during the block."""
        for producer in self.producers:
            producer.is_active.clear()
        try:
            yield
        finally:
            for producer in self.producers:
                producer.is_active.set()

    def wait_for_held_jobs(self, worker: Worker) -> None:
        """Wait until a worker runs some held jobs and has acknowledged all others."""

        def has_settled() -> bool:
            confirmed = {event.attempt for event in self.events(Confirmed)}
            starts = [start for start in self.events(Started) if start.worker == worker.name and not start.fails]
            # An attempt that is older than a lease has lost its reply and will never be confirmed.
            running = [s for s in starts if s.attempt not in confirmed and s.at > time.time() - LEASE_S]
            has_ordinary_job = any(start.job < FIRST_WITH_STEPS and start.job % FAILS_EVERY for start in running)
            return has_ordinary_job and all(start.is_held for start in running)

        wait_until(has_settled, f"{worker.name} to hold a job")

    def wait_for_takeover(self, worker: Worker) -> None:
        """Wait until another worker has started every job that this one held."""

        def has_taken_over() -> bool:
            starts = self.events(Started)
            held = {start.job for start in starts if start.worker == worker.name and start.is_held}
            return held <= {start.job for start in starts if start.worker != worker.name and not start.fails}

        wait_until(has_taken_over, f"another worker to take over from {worker.name}")

    def wait_until_resumed(self, worker: Worker) -> None:
        since = time.time()
        wait_until(
            lambda: worker.name in resumed_at(self.history.read(), since),
            f"{worker.name} to resume",
            timeout_s=LEASE_S + RECOVERY_MARGIN_S,
        )

    def repaired(
        self,
        began_at: float,
        *,
        can_roll_back: bool = False,
        keeps_jobs: bool = False,
        keeps_leases: bool = False,
        victim: Worker | None = None,
    ) -> None:
        """Record a fault that is repaired as of now, and wait for every client except the victim to resume."""
        survivors = tuple(name for name in self._clients if victim is None or name != victim.name)
        fault = Fault(time.time(), can_roll_back, keeps_leases, survivors, keeps_jobs, at=began_at)
        self.history.append(fault)
        _wait_patiently(lambda: resumed_at(self.history.read(), fault.repaired_at).keys() >= set(survivors))

    def events[T](self, kind: type[T]) -> list[T]:
        return [event for event in self.history.read() if isinstance(event, kind)]

    def finish(self) -> list[Event]:
        """Stop the load, let the workers drain the queues, and add the final state of the servers to the history."""
        [fault] = self.events(Fault)
        time.sleep(max(0.2, fault.at + LEASE_S - 0.3 - time.time()))  # Keep the workers busy until leases expire.
        self._stop_load()
        with ExitStack() as stack:
            running = [server for server in self.servers if server.is_running and not server.is_frozen]
            connections = [stack.enter_context(RawConnection(server.unix_path)) for server in running]
            primaries = [connection for connection in connections if _call(connection, "ROLE")[0] == b"master"]

            def is_drained() -> bool:
                if fault.can_roll_back:  # Only the check notices a lost workflow node.
                    for primary in primaries:
                        _make_workflows_due(primary, b"running")
                return not self._outbox_rows() and not any(_job_rows(primary) for primary in primaries)

            _wait_patiently(is_drained)
            for worker in self.workers:
                worker.kill()
            self.history.append(*(Unfinished(job_id, "outbox", at=time.time()) for job_id in self._outbox_rows()))
            for primary in primaries:
                self.history.append(*_stored_completions(primary), *_unfinished_jobs(primary))
                self.history.append(*_stored_workflows(primary))
            self._expire_workflows(primaries)
        return self.history.read()

    def _stop_load(self) -> None:
        """Stop the producers, and release the jobs that have been waiting in the paused lane."""
        for producer in self.producers:
            producer.stop_workflows()
        time.sleep(0.3)
        for producer in self.producers:
            producer.stop()
        for producer in self.producers:
            producer.close()
        for killed in self._killed_producers:
            killed.wait()
        assert self._cleanup_settings is not None
        with Application(self._cleanup_settings).app as app:
            for queue in self._queues:
                app.lanes(queue).resume(PAUSED_LANE)

    def _expire_workflows(self, primaries: Sequence[RawConnection]) -> None:
        """Skip the retention of all workflows, sweep them as a worker would, and record what they leave behind."""
        assert self._cleanup_settings is not None
        ids = {key[-14:] for primary in primaries for key in _call(primary, "KEYS", "*}:workflow:*")}
        for primary in primaries:
            _make_workflows_due(primary, b"draft", b"completed", b"failed")
        with Application(self._cleanup_settings).app as app:
            # A dead job keeps its child workflow for a retry. It is in the history by now, where it is judged.
            app.bulk().remove(
                JobFilter(queues=list(self._cleanup_settings.workflow_queues), states=["dead"]), force=True
            )
            for queue in self._cleanup_settings.workflow_queues:
                for shard in app.workflows(queue).shards():
                    SyncFlowAdvancer(shard._runner, shard.keys).sweep()
                advance_all(app.workflows(queue))
        for primary in primaries:
            for key in _call(primary, "KEYS", "*"):
                if _WORKFLOW_KEY.search(key) or ids & set(key.split(b":")):
                    self.history.append(Leftover(key.decode(), at=time.time()))

    def _outbox_rows(self) -> list[str]:
        return self._outbox.job_ids() if self._outbox else []

    @property
    def _clients(self) -> list[str]:
        return [worker.name for worker in self.workers] + [producer.name for producer in self.producers]

    def _wait_for_log(self, worker: Worker, text: str) -> None:
        wait_until(lambda: worker.log.exists() and text in worker.log.read_text(), f"{worker.name} to start")

    def _adopt(self, servers: Sequence[RealServer], sentinels: Sequence[RealServer] = ()) -> None:
        self.servers = servers
        for kind, group in (("server", servers), ("sentinel", sentinels)):
            for server in group:
                log = self.directory / f"{kind}-{server.port}.log"
                self.stack.callback(shutil.copy, server.directory / "server.log", log)


def _wait_patiently(condition: Callable[[], object]) -> None:
    with suppress(TimeoutError):
        wait_until(condition, "a recovery", timeout_s=_PATIENCE_S)


def _call(connection: RawConnection, *parts: str | bytes | int) -> Any:
    return cast("Any", connection.execute(*parts))


def _job_rows(primary: RawConnection) -> list[bytes]:
    """Return the rows of all jobs and running workflows, except for the jobs that are meant to be dead."""
    rows = _call(primary, "KEYS", "*}:job:" + "?" * 14)
    fields = {row: _call(primary, "HMGET", row, "state", "last_error") for row in rows}
    return [row for row, (state, error) in fields.items() if state != b"dead" or DOOMED.encode() not in error]


def _stored_workflows(primary: RawConnection) -> Iterator[StoredWorkflow]:
    for key in _call(primary, "KEYS", "*}:workflow:*"):
        name, state = _call(primary, "HMGET", key, "name", "state")
        if name.isdigit() and state != b"draft":  # Only the producers give their workflows a number as the name.
            yield StoredWorkflow(int(name), state.decode(), at=time.time())


def _make_workflows_due(primary: RawConnection, *states: bytes) -> None:
    for key in _call(primary, "KEYS", "*}:workflow:*"):
        if (state := _call(primary, "HGET", key, "state")) in states:
            base, _, workflow_id = key.rpartition(b"workflow:")
            # A script, because a workflow that finishes in between must keep its retention.
            script = "if redis.call('HGET', KEYS[1], 'state') == ARGV[1] then "
            script += "redis.call('ZADD', KEYS[2], 'XX', 0, ARGV[2]) end"
            _call(primary, "EVAL", script, 2, key, base + b"workflows:due", state, workflow_id)
            if state in (b"completed", b"failed"):  # After a failure, the sweep compares the age with the policy.
                _call(primary, "HSET", key, "finished_at", 1)


def _unfinished_jobs(primary: RawConnection) -> Iterator[Unfinished]:
    for row in _job_rows(primary):
        state, payload = _call(primary, "HMGET", row, "state", "payload")
        workflow = workflow_of(int(match[1])) if (match := re.search(rb'"number":(\d+)', payload or b"")) else None
        yield Unfinished(row.decode(), (state or b"").decode(), workflow, at=time.time())


def _stored_completions(primary: RawConnection) -> Iterator[Stored]:
    """Read the history without the client library."""
    for index in _call(primary, "KEYS", "*}:history"):
        recorded = 0
        for entry in _call(primary, "LRANGE", index, 0, -1):
            number, _, _, _, _, *job_ids = entry.split()
            worker, origin, records = msgspec.msgpack.decode(_call(primary, "GET", b"%b:%b" % (index, number)))
            # The records include rejected completions. Of two for one job, the higher token is the accepted one.
            by_id = {record[0]: record for record in sorted(records, key=lambda record: record[1])}
            for job_id in job_ids:
                _, token, _, _, _, _, _, finished, *_ = by_id[job_id]
                yield Stored(Attempt(job_id.decode(), token, int(worker.rpartition(":")[2])), at=origin + finished)
            recorded += len(job_ids)
        counted = int(_call(primary, "HGET", index.removesuffix(b"history") + b"metrics:completed", "count"))
        assert recorded == counted, f"{index!r} lists {recorded} of {counted} completions"
