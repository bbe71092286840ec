# Generated from aio.py by tools/generate_sync.py. Do not edit.
"""Carry out an *erasure*, which deletes the data of some jobs wherever it is stored, such as a customer's jobs.

`Bulk.erase` first collects everything to change in an `ErasurePlan`, and then calls `erase_planned`. A job's data can
be in:

- its row, and its result and streamed output;
- the *history*, which stores completed jobs in numbered batches. An index lists the job ids of each batch;
- the tag index, and a few lists that many jobs share;
- its *node* in a workflow, which has a copy of the job's payload and outcome;
- the filters and reasons that operators have typed, in the audit log.

An erasure stores no progress. Instead, whatever a filter finds a job by is erased last, so that repeating the erasure
after an interruption finds the job again. See docs/inspection.md.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from echomq._utils.errors import WrongTypeError
from echomq.engine.session.runner_sync import SyncCallRunner, run_or_raise
from echomq.errors import EchoMQError
from echomq.features.admin.bulk.erasure.plan import ErasurePlan, clean_audit_entry, mentions_searched_value
from echomq.features.admin.bulk.erasure.survey_sync import SyncSources, read_items
from echomq.features.admin.bulk.selection import BulkRequest
from echomq.features.admin.search.filters import JobFilter
from echomq.features.audit.entries import MAX_ENTRIES, AuditEntry
from echomq.features.audit.sync import decrypt_entry
from echomq.features.queue_clients.advance_sync import apply_change
from echomq.protocol.erasure.calls import ERASED, erase, erase_entry, erase_node, erase_records, erase_usage
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, audit_key, is_lane_name, shared_key
from echomq.protocol.monitoring.calls import read_audit
from echomq.serialization.encryption import NO_OWNER
from echomq.serialization.history import filter_batch

_BATCH_SIZE: Final = 250


def erase_planned(sources: SyncSources, request: BulkRequest, plan: ErasurePlan) -> Iterator[list[str | None]]:
    """Erase the jobs of a plan. After each batch, yield for each of its jobs why it was skipped, or None."""
    runner = sources.runner
    _erase_mentions(sources, request.filter, plan)
    # Start with the data that a repeated erasure does not need in order to find the jobs.
    first = [
        erase_node(node.home, node.workflow_id, job_id, force=True)
        for job_id, node in plan.nodes.items()
        if node.goes_first
    ]
    first += [erase_records(keys, (), number, records) for keys, number, records in plan.unlisted]
    run_or_raise(runner, [*first, *(erase_entry(*entry) for entry in plan.entries)])
    # Go newest first, because erasing an older job could unblock the next job before that is erased.
    job_ids, erased = sorted(plan.jobs, reverse=True), set[JobId]()
    for start in range(0, len(job_ids), _BATCH_SIZE):
        batch = job_ids[start : start + _BATCH_SIZE]
        reasons = _erase_jobs(runner, plan, batch)
        erased.update(job_id for job_id in batch if job_id not in reasons)
        yield [*map(reasons.get, batch)]
    for keys in plan.shards:
        while not _erase_history(runner, keys, plan, erased):
            yield []
    last = [erase_records(keys, plan.tags_of(keys, job_id)) for keys, job_id in plan.tagged if job_id in erased]
    run_or_raise(runner, [*last, *(erase_entry(*entry) for entry in plan.last_entries)])


def _erase_jobs(runner: SyncCallRunner, plan: ErasurePlan, job_ids: Sequence[JobId]) -> dict[JobId, str]:
    """Erase rows, results, output and nodes, and return the reasons for the jobs that are left."""
    places = [(keys, job_id) for job_id in job_ids for keys in plan.jobs[job_id].shards]
    calls = [erase(keys, job_id, plan.jobs[job_id].state, plan.tags_of(keys, job_id)) for keys, job_id in places]
    reasons = {}
    for (_, job_id), verdict in zip(places, runner.run_all(calls), strict=True):
        if isinstance(verdict, WrongTypeError):
            reasons[job_id] = "corrupt"
        elif isinstance(verdict, EchoMQError):
            raise verdict
        elif verdict != ERASED:
            reasons[job_id] = verdict
    nodes = {job_id: plan.nodes[job_id] for job_id in job_ids if job_id in plan.nodes and job_id not in reasons}
    # Deliver the jobs and outcomes that are on their way from and to workflows.
    for keys in dict.fromkeys([*(keys for keys, _ in places), *(node.home for node in nodes.values())]):
        apply_change(runner, keys, len(job_ids))
    done = run_or_raise(runner, [erase_node(node.home, node.workflow_id, id_) for id_, node in nodes.items()])
    return reasons | {job_id: "undelivered" for job_id, is_done in zip(nodes, done, strict=True) if not is_done}


def _erase_history(runner: SyncCallRunner, keys: QueueKeys, plan: ErasurePlan, erased: set[JobId]) -> bool:
    """Remove the erased jobs from a shard's history. Return False if another erasure has changed a batch meanwhile.

    A batch can also have records that its index entry does not list. Those records are from attempts that the server
    rejected, and no search finds them, so they are all dropped. So are the tags of jobs that are gone (`orphans`),
    unless the history still lists the job.
    """
    recorded = set[bytes]()
    for number, ids, old in read_items(runner, keys, "history"):
        recorded.update(ids.split())
        listed = {*map(JobId.from_server, ids.split())}
        new = filter_batch(old, {job_id.encode() for job_id in listed - erased})
        tagged = plan.tags_of(keys, *(listed & erased))
        if new != old and not runner.run(erase_records(keys, tagged, int(number), old, new)):
            return False
    # A member of the tag index is `<tags> <job id>`.
    orphans = sorted(member for member in plan.orphans[keys] if member.rpartition(b" ")[2] not in recorded)
    for start in range(0, len(orphans), _BATCH_SIZE):
        runner.run(erase_records(keys, orphans[start : start + _BATCH_SIZE]))
    return True


def _erase_mentions(sources: SyncSources, wanted: JobFilter | None, plan: ErasurePlan) -> None:
    """Erase what operators have typed about the jobs, and the usage of a lane that is erased as a whole."""
    runner, namespace = sources.runner, sources.namespace
    calls = []
    for stored in (runner.run(read_audit(namespace, start=0, count=MAX_ENTRIES)))[1]:
        with suppress(msgspec.DecodeError, ValueError):
            entry = decrypt_entry(sources.keyring, msgspec.json.decode(stored, type=AuditEntry))
            if (cleaned := clean_audit_entry(stored, entry, plan, wanted, sources.keyring)) != stored:
                calls.append(erase_entry(audit_key(namespace), stored, cleaned))
    # A lane's usage statistics carry its name. Erase the statistics if the filter has no other conditions than the lane
    # and the queues.
    if wanted and is_lane_name(str(wanted.lane or "")) and wanted == JobFilter(queues=wanted.queues, lane=wanted.lane):
        calls += [erase_usage(keys, str(wanted.lane)) for keys in plan.shards]
    run_or_raise(runner, calls)
    key = shared_key("bulk", namespace, "run")  # The dashboard's latest bulk action, with its filter.
    run = sources.command("GET", key, key=key)
    text = ""
    with suppress(msgspec.DecodeError):
        text = str(msgspec.json.decode(run, type=dict).get("filter")) if isinstance(run, bytes) else ""
    text = sources.keyring.decrypt_text(text, b"bulk", NO_OWNER)
    if plan.is_quoted_in(text) or mentions_searched_value(text, wanted):
        sources.command("DEL", key, key=key)
