"""An in-memory replacement for `EchoMQ`, and shortcuts for putting jobs into a given state."""

from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from types import SimpleNamespace
from typing import Any, Self, cast

from echomq import EchoMQ
from echomq._utils.errors import NoPermissionError
from echomq.engine.session.node_id_lease import NodeIdLease
from echomq.errors import EchoMQError, OutcomeUnknownError
from echomq.features.admin.bulk.sync import SyncBulkRunner
from echomq.features.admin.inspection.inspector_sync import Inspector
from echomq.features.admin.inspection.merged_sync import SyncMergedQueue
from echomq.features.admin.inspection.status_sync import SyncStatusReader
from echomq.features.admin.workers.activity_sync import read_namespaces
from echomq.features.audit.sync import AuditLog
from echomq.features.history.lookup_sync import History
from echomq.features.limits.references_sync import SyncReferenceChecker
from echomq.features.output.snapshot import StoredOutput
from echomq.features.output.sync import read_stored_output
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.features.queue_clients.lanes_sync import Lanes
from echomq.features.queue_clients.moves_sync import describe_move
from echomq.features.schedules.sync import Schedules
from echomq.features.sharding.layout import ShardLayout
from echomq.features.workflows.queue_sync import Workflows
from echomq.protocol import Claimed, Taken
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.monitoring.calls import register_queues
from echomq.protocol.records import Token
from echomq.protocol.sizes import MAX_PAYLOAD_BYTES
from echomq.serialization.tags import TypeRegistry
from tests.support.fakes import OfflineLease
from tests.support.memory_body import MemoryBody

UNKNOWN_ID = "JOB0NgWefAEJfs"
SERVER_NAME = "valkey://here:6379/0"


class _UnshardedDirectory:
    def declared_count(self, _queue: str) -> int:
        return 1

    def load_stored(self, queue: str) -> ShardLayout:
        return ShardLayout([QueueKeys(queue)])


class FakeApp:
    """Provides the real sync clients and executes their calls in memory."""

    server = SERVER_NAME
    is_durable = False

    def __init__(self) -> None:
        self.body = MemoryBody(audit=False)  # It would copy the database for each call.
        self.database = self.body.database
        self.node_id_lease: NodeIdLease = OfflineLease()
        self.round_trips: list[str] = []  # The transition or command name of each request.
        self.lose_replies_to: set[str] = set()
        self.denied: set[str] = set()
        self._directory = cast("Any", _UnshardedDirectory())
        self._merged_queue = partial(SyncMergedQueue, self, self._directory, lambda _: [], lambda _: 0)
        clients = SimpleNamespace(
            merged_queue=self._merged_queue,
            bulk_runner=self._bulk_runner,
            describe_move=partial(describe_move, self.jobs, lambda: self.inspector().queues()),
            namespaces=partial(read_namespaces, self),
            runner=self,
            references=SyncReferenceChecker(self, None, dict),
            stored_output=self._stored_output,
        )
        self.backend = SimpleNamespace(sync=clients)
        self._state = self

    def _stored_output(self, queue: str, job_id: JobId) -> StoredOutput:
        return read_stored_output(self, self.jobs(queue), job_id)

    def open(self) -> Self:
        return self

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        pass

    def jobs(self, queue: str) -> Jobs:
        return Jobs(queue, self, lambda: self.node_id_lease, max_payload_bytes=MAX_PAYLOAD_BYTES)

    def audit_log(self) -> AuditLog:
        return AuditLog(self, None)

    def lanes(self, queue: str) -> Lanes:
        return Lanes(queue, self)

    def schedules(self, queue: str) -> Schedules:
        return Schedules(self.jobs(queue), self, lambda: self.node_id_lease, max_payload_bytes=MAX_PAYLOAD_BYTES)

    def inspector(self) -> Inspector:
        return Inspector(
            self,
            get_jobs=self.jobs,
            known_queues=tuple,
            get_queue=self._merged_queue,
            get_workflows=lambda queue: Workflows(queue, self),
            history=self.history(),
            namespace=None,
            now_ms=lambda: self.database.now_ms,
            status_reader=SyncStatusReader(self, lambda _: 0, lambda: self.server, TypeRegistry()),
        )

    def history(self) -> History:
        return History(self, self.jobs, self.jobs, lambda: self.inspector().queues(), tuple)

    def _bulk_runner(self) -> SyncBulkRunner:
        return SyncBulkRunner(
            cast("Any", self),
            self._directory,
            self.jobs,
            self.inspector(),
            self.history(),
            writer=self.jobs("mail")._writer,
            references=self.backend.sync.references,
            registry=EchoMQ().registry,
            namespace=None,
            command=lambda *_, key: None,
            now_ms=lambda: self.database.now_ms,
            publishes_events=False,
        )

    def run[T](self, call: Call[T]) -> T:
        self.round_trips.append(call.transition.name)
        verdict = self._execute(call)
        if call.transition.name in self.lose_replies_to:
            raise OutcomeUnknownError(call.description, idempotent=True, reason="the connection was lost")
        return verdict

    def command(self, *parts: bytes | str) -> object:
        words = [part if isinstance(part, str) else part.decode() for part in parts]
        return self.database.eval("return redis.call(unpack(ARGV))", *words)

    def run_all[T](self, calls: Sequence[Call[T]]) -> list[T | EchoMQError]:
        self.round_trips.append("pipeline")
        results: list[T | EchoMQError] = []
        for call in calls:
            try:
                results.append(self._execute(call))
            except EchoMQError as error:
                results.append(error)
        return results

    def _execute[T](self, call: Call[T]) -> T:
        name = call.transition.name
        if name in self.denied:
            raise NoPermissionError("NOPERM", operation=name)
        if call.transition.registry == "adds":  # As a session does.
            self.body.run_exact(register_queues([QueueKeys.from_key(call.keys[0])]))
        return self.body.run_exact(call)

    def wait(self, future: Future[None]) -> None:
        future.result(0)


def pending_job(jobs: Jobs, payload: bytes = b"x", *, lane: str | None = None) -> str:
    return str(jobs.enqueue(payload, lane=lane).job_id)


def active_job(jobs: Jobs, payload: bytes = b"x", *, lane: str | None = None) -> str:
    job_id = pending_job(jobs, payload, lane=lane)
    assert [str(job.job_id) for job in take_all(jobs)] == [job_id]
    return job_id


def completed_job(jobs: Jobs, result: bytes = b"1") -> str:
    job_id = active_job(jobs)
    jobs.consumer.complete(job_id, Token(1), result=result, result_ttl_ms=60_000)
    return job_id


def dead_job(jobs: Jobs, error: str = "boom", payload: bytes = b"x", *, lane: str | None = None) -> str:
    job_id = active_job(jobs, payload, lane=lane)
    jobs.consumer.retry(job_id, Token(1), delay_ms=0, max_attempts=1, error=error)
    return job_id


def take_all(jobs: Jobs) -> Sequence[Claimed]:
    verdict = jobs.consumer.take(lease_ms=60_000, size=100)
    return verdict.jobs if isinstance(verdict, Taken) else ()


def column(rows: Sequence[Mapping[str, Any]], name: str) -> list[Any]:
    return [row[name] for row in rows]
