# Generated from survey_aio.py by tools/generate_sync.py. Do not edit.
"""Find everything that an erasure has to change, and what it cannot reach. Nothing here deletes.

An *erasure* (`Bulk.erase`) deletes the data of some jobs wherever it is stored. This survey is its first phase, and
fills an `ErasurePlan`. What is out of reach is counted as a *gap*, and reported to the operator.

The survey starts with an ordinary search. That only sees the rows of jobs that have not completed, *tombstones* (the
short records of jobs that were cancelled while they waited) and the *history* of completed jobs. A job's data can
precede or outlast all of these: in its *node* of a workflow, in the tag index, and in a notice for the job's
`on_discard` hook. Those three have no index by job, so they are read in full, for each shard.

Matching a job and adding it to the plan both decode its arguments, so the async client does that in a thread.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress, product, repeat
from typing import Final, NamedTuple

from msgspec import Struct

from echomq._redaction import Redactor
from echomq._utils.errors import NoPermissionError, WrongTypeError
from echomq.engine.session.encryption import decrypt_verdict
from echomq.engine.session.runner_sync import SyncCallRunner, run_or_raise
from echomq.engine.session.waits import SyncWaits
from echomq.engine.tasks.states import JobState
from echomq.errors import EchoMQError, ProtocolError
from echomq.features.admin.bulk.erasure.contents_sync import SyncContentSearch
from echomq.features.admin.bulk.erasure.plan import ErasurePlan, Node, Target
from echomq.features.admin.bulk.preview import fingerprint_id
from echomq.features.admin.bulk.selection import BulkPhase, BulkProgress, BulkRequest, after_scan, row_state
from echomq.features.admin.inspection.inspector_sync import Inspector
from echomq.features.admin.search.filters import Content, FilterMatcher, JobFilter
from echomq.features.admin.search.results import JobScan, ListedJob
from echomq.features.history.lookup_sync import History
from echomq.features.history.record import JobRecord, is_tombstone, record_from_row
from echomq.features.queue_clients.base_sync import router_of
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.features.queue_clients.moves_sync import find_copy
from echomq.features.queue_clients.reconcile_sync import SyncLaneIndexer
from echomq.protocol.erasure.calls import find_rows, find_unlisted, read_stored
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queries.calls import get_job, metrics
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.schedules.calls import list_schedules
from echomq.protocol.schedules.records import StoredSchedule
from echomq.protocol.search.calls import estimate_jobs
from echomq.protocol.states import CountName, StoredState
from echomq.protocol.workflows.calls import list_workflows
from echomq.protocol.workflows.records import WorkflowState
from echomq.serialization.encryption import Keyring
from echomq.serialization.envelope import RERUN_HEADER, peek_task_name

_ROWS_AT_ONCE: Final = 100
# The search for jobs without a lane reads about this many jobs of each queue. A note covers the others.
_MAX_CHECKED_JOBS: Final = 20_000
_WITHOUT_ROW: Final = (JobState.CANCELLED, JobState.COMPLETED)
# A placeholder, because a schedule is matched like a job but has no job id.
_NO_ID: Final = JobId.from_server(b"JOB00000000000")


class SyncSources(NamedTuple):
    """The clients that an erasure uses."""

    runner: SyncCallRunner
    command: Callable[..., object]
    inspector: Inspector
    history: History
    get_jobs: Callable[[str], Jobs]
    keyring: Keyring
    namespace: str | None
    now_ms: Callable[[], int]


class _JobData(Struct):
    """Stored values, under the names by which `decrypt_verdict` knows them."""

    job_id: JobId
    payload: bytes
    result: bytes | None = None
    error: str = ""


def read_items(runner: SyncCallRunner, keys: QueueKeys, name: str) -> Iterator[list[bytes]]:
    """Yield the items of a key that `read_stored` supports."""
    start = 0
    while True:
        start, items = runner.run(read_stored(keys, name, start))
        yield from items
        if not start:
            return


class SyncSurvey:
    """Fills the plan of one erasure."""

    def __init__(self, sources: SyncSources, request: BulkRequest, plan: ErasurePlan) -> None:
        self._sources = sources
        self._runner = sources.runner
        self._request = request
        self._plan = plan
        self._filter = wanted = request.filter
        self._ids = set() if isinstance(request.jobs, JobFilter) else set(request.jobs)
        self._keys: dict[bytes, QueueKeys] = {}
        self._seen: set[JobId] = set()
        self._progress = BulkProgress(action=request.action)
        self._redactor = (request.redactor or Redactor()).for_erasure()
        self._matcher = None
        # `_matcher` is for the data in nodes, notices and schedules, which has no state, age or attempts. If the filter
        # has a condition that such data cannot meet, there is no matcher.
        if wanted and replace(wanted, queues=(), task=None, lane=None, tags=(), args={}, contains=None) == JobFilter():
            self._matcher = FilterMatcher(wanted, now_ms=0, redactor=self._redactor)

    def run(self) -> Iterator[BulkProgress]:
        """Fill the plan, and yield the progress meanwhile. The last progress has the notes on the gaps."""
        wanted, plan, inspector = self._filter, self._plan, self._sources.inspector
        queues = wanted.queues if wanted else ()
        shards = [keys for name in sorted({*inspector.queues(), *queues}) for keys in self._shards(name)]
        plan.shards = [keys for keys in shards if not queues or keys.queue in queues]
        if wanted is None:
            self._find_by_id()
        else:
            yield from self._find_by_filter(wanted)
            self._count_gaps(wanted)
        for keys, state in product(shards, WorkflowState):  # A workflow can be stored in another queue than its jobs.
            cursor = None
            while ids := self._runner.run(list_workflows(keys, state, cursor=cursor, limit=50)):
                self._search_workflows(keys, ids)
                cursor = ids[-1]
                yield self._progress
        for search, keys in product((self._search_lists, self._search_tags, self._find_unlisted), plan.shards):
            search(keys)
        for _ in self._find_quoting():
            yield self._progress
        plan.gaps["outbox"] = max((each.outbox.pending for each in inspector.workers() if each.outbox), default=0)
        # Report the given ids that were found nowhere, and the matching schedules, as skipped.
        self._count((), ["gone"] * len(self._ids - self._seen) + ["template"] * len(plan.schedules))
        yield replace(self._progress, phase=BulkPhase.FOUND, notes=plan.describe_gaps(wanted))

    def _shards(self, queue: str) -> Sequence[QueueKeys]:
        return [*map(self._intern, router_of(self._sources.get_jobs(queue)).list_keys())]

    def _intern(self, keys: QueueKeys) -> QueueKeys:
        """Return the same `QueueKeys` object each time for one shard, because the plan compares these objects."""
        return self._keys.setdefault(keys.base, keys)

    def _shard_of(self, listed: ListedJob) -> QueueKeys:
        return self._intern(QueueKeys(listed.record.queue, self._sources.namespace, listed.shard))

    def _add(self, job: JobRecord, target: Target) -> None:
        plan = self._plan
        if job.job_id in self._seen or len(plan.jobs) == self._request.limit:
            return
        self._seen.add(job.job_id)
        previewed = self._request.previewed
        is_confirmed = previewed is None or previewed.check_off(fingerprint_id(job.job_id))
        if job.state is JobState.ACTIVE:
            self._count((), ["running"])
        elif not is_confirmed:
            self._count((), ["recent"])
        else:
            plan.add(job, target)
            self._count([ListedJob(job, target.shards[0].shard)], ())

    def _count(self, jobs: Sequence[ListedJob], reasons: Sequence[str]) -> None:
        progress = self._progress
        self._progress = after_scan(progress, JobScan((), progress.scanned, progress.total, None), jobs, reasons)

    def _matches(self, job: JobRecord, contents: Sequence[Content] = ()) -> bool:
        if self._matcher is None or not (job.payload or job.lane or contents):
            return job.job_id in self._ids
        queues = self._matcher.filter.queues
        return (not queues or job.queue in queues) and self._matcher.matches(job, contents)

    def _find_by_filter(self, wanted: JobFilter) -> Iterator[BulkProgress]:
        """Add the jobs that match, and count those whose arguments cannot be compared."""
        matcher = partial(FilterMatcher, now_ms=self._sources.now_ms(), redactor=self._redactor)
        exact, unreadable = matcher(wanted), set[JobId]()
        search = exact.contains and SyncContentSearch(self._runner, exact.contains.is_in)
        if search:
            for keys in self._plan.shards:
                search.search_outputs(keys)
                yield self._progress
        only_output = {**search.outputs} if search else {}

        def add_matches(jobs: Sequence[tuple[QueueKeys, JobRecord]], found: Iterable[Sequence[Content]]) -> None:
            for (keys, job), contents in zip(jobs, found, strict=False):
                only_output.pop(job.job_id, None)
                if not (wanted.contains or wanted.args) or exact.matches(job, contents):
                    self._add(job, Target([keys], row_state(job) if wanted.states else None))
                elif job.display_arguments is None and not is_tombstone(job):
                    unreadable.add(job.job_id)

        # Scan without the conditions on the jobs' data, and apply those in `add_matches`. Otherwise a job whose
        # arguments cannot be read would be left out unnoticed.
        for scan in self._scan(matcher(replace(wanted, contains=None, args={}))):
            jobs = [(self._shard_of(listed), listed.record) for listed in scan.jobs]
            SyncWaits.for_call(partial(add_matches, jobs, search.search(jobs) if search else repeat(())))
            self._progress = after_scan(self._progress, scan, (), ())
            yield self._progress
        for job_id, (keys, contents) in only_output.items():
            if _select(partial(self._matches, contents=contents), [job := _describe(keys, job_id)]):
                self._add(job, Target([keys]))
        self._plan.gaps["unreadable"] = len(unreadable - self._seen)

    def _scan(self, matcher: FilterMatcher) -> Iterator[JobScan]:
        """Read the rows, and then the tombstones and records that replace them, so that no change of state hides a job.

        An ordinary search goes state by state, and misses a job that returns to an earlier state meanwhile. The rows
        are therefore found with SCAN, if the ACL user may run it. The ordinary search suffices for a single state, and
        for tags, whose index does not depend on states.
        """
        rest, rows = matcher.filter, 0
        if not rest.tags and len(rest.states) != 1:
            try:
                for scan in self._scan_rows(matcher):
                    rows = scan.scanned
                    yield scan
            except NoPermissionError:
                self._plan.gaps["unscanned"] = 1
            else:
                rest = replace(rest, states=[each for each in _WITHOUT_ROW if each in (rest.states or _WITHOUT_ROW)])
                if not rest.states:
                    return
        for scan in self._sources.inspector.scan(rest, newest_first=True, redactor=self._redactor):
            yield JobScan(scan.jobs, rows + scan.scanned, rows + scan.total, None)

    def _scan_rows(self, matcher: FilterMatcher) -> Iterator[JobScan]:
        shards, lane, scanned = self._plan.shards, str(matcher.filter.lane or ""), 0
        SyncLaneIndexer(self._runner, shards).advance()
        estimates = run_or_raise(self._runner, [estimate_jobs(keys, lane=lane) for keys in shards])
        sizes = [each.scheduled + each.blocked + each.pending + each.active + each.dead for each in estimates]
        for keys in compress(shards, sizes):
            cursor = None
            while cursor != 0:
                cursor, ids = self._runner.run(find_rows(keys, cursor or 0, lane=lane))
                for start in range(0, len(ids) or 1, _ROWS_AT_ONCE):
                    jobs = self._read_rows(keys, ids[start : start + _ROWS_AT_ONCE])
                    scanned += len(jobs)
                    matches = _select(matcher.matches, jobs)
                    found = tuple(ListedJob(job, keys.shard) for job in matches)
                    yield JobScan(found, scanned, max(scanned, sum(sizes)), None)

    def _read_rows(self, keys: QueueKeys, ids: Sequence[JobId]) -> list[JobRecord]:
        rows = self._runner.run_all([get_job(keys, job_id) for job_id in ids])
        for row in rows:
            if isinstance(row, WrongTypeError | ProtocolError):
                self._plan.gaps["corrupt"] += 1
            elif isinstance(row, EchoMQError):
                raise row
        return [record_from_row(keys.queue, row) for row in rows if isinstance(row, StoredJob)]

    def _find_by_id(self) -> None:
        """Add the given jobs, and the jobs that have the same arguments because of a move or a rerun."""
        reruns: dict[str, list[JobId]] = {}
        for scan in self._sources.inspector.scan("tag:rerun"):
            for listed in scan.jobs:
                reruns.setdefault(listed.record.headers.get(RERUN_HEADER, ""), []).append(listed.record.job_id)
        pending = sorted(self._ids)
        while pending:
            job_id = pending.pop()
            pending += reruns.pop(str(job_id), ())
            # If the id is that of a workflow, `_search_workflows` selects the workflow's jobs later.
            if job_id in self._seen or self._sources.inspector.workflow(job_id):
                continue
            if job := self._sources.history.get(job_id):
                SyncWaits.for_call(partial(self._add, job, Target(self._shards(job.queue))))
                if original := job.headers.get(RERUN_HEADER):
                    pending.append(JobId.parse(original))
            elif copy := find_copy(self._runner, self._plan.shards, job_id):
                self._seen.add(job_id)
                pending.append(copy.job_id)
            else:
                for keys in self._plan.shards:  # Its output can outlast every other trace.
                    if self._sources.command("ZSCORE", keys.base + b"outputs", job_id.encode(), key=keys.base):
                        self._add(_describe(keys, job_id), Target([keys]))

    def _search_workflows(self, home: QueueKeys, ids: Sequence[JobId]) -> None:
        pages = run_or_raise(self._runner, [read_stored(home, f"workflow:{each}") for each in ids])
        for workflow_id, (start, items) in zip(ids, pages, strict=True):
            self._seen.add(workflow_id)
            found = self._search_nodes(home, workflow_id, items)
            cursor = start
            while cursor:
                cursor, more = self._runner.run(read_stored(home, f"workflow:{workflow_id}", cursor))
                found += self._search_nodes(home, workflow_id, more)
            # If some nodes match, the workflow's other nodes stay, and may have received the erased results.
            self._plan.gaps["siblings"] += found.count(False) if any(found) else 0

    def _search_nodes(self, home: QueueKeys, workflow_id: JobId, items: Sequence[list[bytes]]) -> list[bool | None]:
        return SyncWaits.for_call(lambda: [self._search_node(home, workflow_id, item) for item in items])

    def _search_node(self, home: QueueKeys, workflow_id: JobId, item: list[bytes]) -> bool | None:
        """Return whether a node matches, or None if it has no data."""
        definition, status, spec, outcome = item
        # A definition is the node's trigger, number of dependencies, job id, queue and name, joined by NUL.
        _, _, stored_id, queue, _ = definition.split(b"\0", 4)
        if not stored_id:
            return None
        job_id, keys = JobId.from_server(stored_id), self._intern(QueueKeys.from_key(b"emq:{%b}:" % queue))
        # Erase the node before its job if a search has found the job anyway, or if the job has not been enqueued yet.
        # Otherwise a repeated erasure needs the node to find the job.
        goes_first = job_id in self._plan.jobs or not status or status.startswith(b"waiting")
        # `spec` is the job's lane, attempt limit, options, delay and payload, joined by NUL, or just `erased`.
        lane, *settings = spec.split(b"\0", 4)
        if settings:  # Otherwise its payload has been erased.
            result, error = (outcome, b"") if status.startswith(b"completed") else (None, outcome)
            data = _JobData(job_id, settings[-1], result, error.decode(errors="replace"))
            data = decrypt_verdict(self._sources.keyring, data)
            job = replace(_describe(keys, job_id, data.payload, lane.decode()), result=data.result, error=data.error)
            if workflow_id in self._ids or self._matches(job):
                self._add(job, Target([keys]))
        if job_id in self._plan.jobs:
            self._plan.nodes[job_id] = Node(home, workflow_id, goes_first)
        return job_id in self._seen if settings else None

    def _search_lists(self, keys: QueueKeys) -> None:
        """Search a shard's notices, and its `flow:rejected` list of undeliverable messages to workflows."""
        plan, wanted = self._plan, self._filter
        for (entry,) in read_items(self._runner, keys, "notices:discards"):
            # A notice is the job id, reason, detail and optional payload, joined by NUL. Missing parts become empty.
            stored_id, reason, detail, payload, *_ = *entry.split(b"\0", 3), b"", b"", b""
            job_id = JobId.from_server(stored_id)
            job = _describe(keys, job_id, decrypt_verdict(self._sources.keyring, _JobData(job_id, payload)).payload)
            # If only this notice leads to the job, erase the notice last, so that a repeated erasure finds the job.
            entries = plan.entries if job_id in plan.jobs else plan.last_entries
            if (detail or payload) and _select(self._matches, [job]):
                SyncWaits.for_call(partial(self._add, job, Target([keys], StoredState.ABSENT)))
            if job_id in plan.jobs:
                entries.append((keys.base + b"notices:discards", entry, b"%b\0%b\0" % (stored_id, reason)))
            elif payload and wanted and (wanted.lane or self._matcher is None):  # A notice does not name the lane.
                plan.gaps["notices"] += 1
        for (entry,) in read_items(self._runner, keys, "flow:rejected"):
            if any(JobId.from_server(part) in plan.jobs for part in entry.split(b"\0")[:5]):
                plan.entries.append((keys.base + b"flow:rejected", entry, b"erased"))

    def _search_tags(self, keys: QueueKeys) -> None:
        """Search a shard's tag index, whose members are `<tags> <job id>` and can outlast their jobs.

        `traces` is empty if the job has no row, result, output or tombstone any more.
        """
        plan, wanted = self._plan, self._filter
        has_only_tags = wanted and wanted.tags and wanted == JobFilter(queues=wanted.queues, tags=wanted.tags)
        wanted_tags = {tag.encode() for tag in wanted.tags} if wanted else set()
        for name in ("tags:due", "tags:done"):
            for member, *traces in read_items(self._runner, keys, name):
                tags, _, stored_id = member.rpartition(b" ")
                job_id = JobId.from_server(stored_id)
                if job_id in self._ids or (has_only_tags and wanted_tags <= {*tags.split()}):
                    self._add(_describe(keys, job_id), Target([keys], StoredState.ABSENT))
                if job_id in plan.jobs:
                    plan.tagged[keys, job_id].add(member)
                elif not traces:
                    plan.orphans[keys].add(member)

    def _find_quoting(self) -> Iterator[None]:
        """Find the jobs that do not match, but may have got data from a selected job. Yields after each read.

        Such a job has run in the same batch, or was enqueued by a selected job without inheriting its lane.
        """
        plan, scan_jobs = self._plan, partial(self._sources.inspector.scan, newest_first=True, redactor=self._redactor)

        def check_all(check: Callable[[JobRecord], None], jobs: Sequence[ListedJob]) -> None:
            for listed in jobs:
                if listed.record.job_id not in self._seen:
                    check(listed.record)

        for queue, task in sorted(plan.batch_tasks):
            for scan in scan_jobs(JobFilter(queues=[queue], task=task, min_attempts=1)):
                SyncWaits.for_call(partial(check_all, plan.check_batch_job, scan.jobs))
                yield None
        if not (plan.jobs and self._filter and self._filter.lane):
            return
        plan.add_quotes([str(self._filter.lane)])
        for queue in dict.fromkeys(keys.queue for keys in plan.shards):
            for scan in scan_jobs(JobFilter(queues=[queue])):
                without_lane = [listed for listed in scan.jobs if listed.record.lane is None]
                SyncWaits.for_call(partial(check_all, plan.check_possible_child, without_lane))
                yield None
                if scan.scanned > _MAX_CHECKED_JOBS:
                    break

    def _find_unlisted(self, keys: QueueKeys) -> None:
        """Find the batches of completed jobs that the history's index has lost, and that no search shows."""
        cursor = None
        try:
            while cursor != 0:
                cursor, batches = self._runner.run(find_unlisted(keys, cursor or 0))
                self._plan.unlisted += [(keys, int(number), records) for number, records in batches]
        except NoPermissionError:
            self._plan.gaps["unlisted"] += 1

    def _count_gaps(self, wanted: JobFilter) -> None:
        """Count the completed jobs that the history lacks, and find the schedules that would create matching jobs."""
        plan, run = self._plan, self._runner.run
        for keys in plan.shards:
            if not wanted.states or JobState.COMPLETED in wanted.states:
                completed = (run(metrics(keys, CountName.COMPLETED))).count
                # The count in the history's index would include the batches that the server has evicted.
                batches = read_items(self._runner, keys, "history")
                recorded = {number: len(ids.split()) for number, ids, records in batches if records}
                plan.gaps["unrecorded"] += max(completed - sum(recorded.values()), 0)
            page = None
            while page is None or page.after is not None:
                page = run(list_schedules(keys, after=page.after if page else None))
                plan.schedules += SyncWaits.for_call(partial(self._match_schedules, keys, page.schedules))

    def _match_schedules(self, keys: QueueKeys, schedules: Sequence[StoredSchedule]) -> list[str]:
        return [each.name for each in schedules if self._matches(_describe(keys, _NO_ID, each.payload, each.lane))]


def _select(matches: Callable[[JobRecord], bool], jobs: Sequence[JobRecord]) -> list[JobRecord]:
    return SyncWaits.for_call(lambda: [*filter(matches, jobs)])


def _describe(keys: QueueKeys, job_id: JobId, payload: bytes | None = None, lane: str | None = None) -> JobRecord:
    """Return a record for job data that was found outside a row, so that a filter can be applied to it."""
    task = peek_task_name(payload)
    return JobRecord(job_id=job_id, queue=keys.queue, state=JobState.ABSENT, task=task, lane=lane, payload=payload)
