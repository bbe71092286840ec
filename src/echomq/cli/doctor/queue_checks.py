"""The checks of `echomq doctor` that read the state of workers and queues.

Unlike the server checks, these functions query the server themselves. The command runs them last, and only if
`can_read_workers` or `can_read_queues` says, from the findings so far, that the queries can succeed.

The *worker registry* holds the status reports that workers write periodically. The *outbox* is a table in the
application's SQL database, whose jobs the workers *relay* to the server. The *retention budget* is the memory that the
records of finished work may take on one server.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from echomq._utils.text import ellipsize, format_bytes, format_rough_duration, pluralize
from echomq.app import EchoMQ, state_of
from echomq.cli.doctor.snapshot import Finding, Level, Permission, join_words, note, ok, problem
from echomq.connector.address import Address
from echomq.features.admin.inspection.health import MAX_OUTBOX_LAG_S, describe_unready, group_findings
from echomq.features.admin.inspection.merged_sync import merge_memory
from echomq.features.history.budget import WARNING_SHARE, ServerMemory
from echomq.features.transactions.servers import USE_MARKER
from echomq.protocol.keys import workers_key
from echomq.protocol.retention.calls import measure_records, retention_policy
from echomq.protocol.retention.records import QueueMemory, RetainedKind

_OUTBOX_IDLE_AFTER_S: Final = 3_600
_OUTBOX_UNUSED_AFTER_S: Final = 7 * 86_400
_CURES: Final[dict[RetainedKind, str]] = {
    "workflows": "Shorten the `retention` of the workflows",
    "results": "Shorten the task's `result_ttl`, or return less",
    "dead": "Retry or remove them",
}
# `check_health` skips these health codes, because `check_outbox` and `check_readiness` report them in more detail.
_CHECKED_IN_DETAIL: Final = ("outbox_stalled", "worker_not_ready")
_MAX_NAMED_WORKERS: Final = 10
_SILENT_WORKER_SHOWN_MS: Final = 3_600_000


def can_read_workers(findings: Sequence[Finding]) -> bool:
    """Return whether the worker registry can be read without waiting for a failed node or adding to the ACL log."""
    # The registry is on the same node as the protocol version. There is a `version` finding only if that node replied.
    is_reachable = any(finding.check == "version" for finding in findings)
    failed = {finding.check for finding in findings if finding.level is Level.PROBLEM}
    has_keys = all(
        finding.facts["keys"] == Permission.GRANTED for finding in findings if finding.check == "permissions"
    )
    return is_reachable and has_keys and failed.isdisjoint({"version", "permissions", "scripts"})


def can_read_queues(findings: Sequence[Finding]) -> bool:
    """Return whether queues can be read too. A queue may be on any node, so every node must be reachable."""
    has_failed_node = any(finding.check == "connection" and finding.level is Level.PROBLEM for finding in findings)
    return can_read_workers(findings) and not has_failed_node


def check_readiness(app: EchoMQ, queue: str | None) -> Iterator[Finding]:
    """Report the workers whose status report says that they cannot run jobs, for one queue or for all queues."""
    workers = [worker for worker in app.inspector().workers(queue) if worker.readiness_error]
    for worker in workers[:_MAX_NAMED_WORKERS]:
        found = describe_unready(worker, len(workers))
        yield problem("health", found.message, code=found.code, queues=list(worker.queues), worker=worker.id)


def check_task_processes(app: EchoMQ, queue: str | None) -> Iterator[Finding]:
    """Report whether the workers fork their application, once for each reason why they do not."""
    labels = defaultdict[tuple[bool, str | None], list[str]](list)
    for worker in app.inspector().workers(queue):
        if worker.forks_application is not None:
            labels[worker.forks_application, worker.fork_refusal].append(worker.label)
    for (forks, refusal), names in list(labels.items())[:_MAX_NAMED_WORKERS]:
        subject = f"Task processes of {ellipsize(', '.join(names), 60)}"
        if refusal is None:
            mode = "are forks of the imported application" if forks else "each import the application (--no-preload)"
            yield ok("processes", f"{subject} {mode}", forks=forks)
        else:
            cure = "Move such code into a lifespan or a task, so that the processes start at once and share memory"
            yield note("processes", f"{subject} each import the application, because {refusal}.", cure, forks=False)


def check_silent_workers(app: EchoMQ) -> Iterator[Finding]:
    """Report the workers whose status report has expired in the last hour.

    A worker that cannot write to the server cannot report an error, so its expired report is the only evidence.
    """
    state, key = state_of(app), workers_key(app.namespace)
    now_ms = state.backend.sessions.now_ms()
    # The score of each worker id is the time at which its report expires.
    latest = (now_ms, now_ms - _SILENT_WORKER_SHOWN_MS, "BYSCORE", "REV", "LIMIT", 0, _MAX_NAMED_WORKERS)
    reply = state.session.sync.command("ZRANGE", key, *latest, key=key)
    if isinstance(reply, list) and reply:
        ids = [worker_id.decode(errors="replace") for worker_id in reply]
        yield note(
            "workers",
            f"Workers have stopped reporting without a shutdown, most recently {join_words(ids)}. Such a worker was"
            " killed, or cannot write to this server.",
            "If it is still running, its log and its /ready endpoint give the reason",
            "Run `echomq doctor` on its host and with its URL, to check its connection and its permissions",
            workers=ids,
        )


def check_health(app: EchoMQ, queue: str | None) -> Iterator[Finding]:
    """Report the health findings of one queue, or of every registered queue."""
    inspector = app.inspector()
    by_queue = {name: inspector.health(name) for name in (inspector.queues() if queue is None else [queue])}
    for found, names in group_findings(by_queue).items():
        if found.code not in _CHECKED_IN_DETAIL:
            report = problem if found.is_problem else note
            message = f"Queue {ellipsize(', '.join(names), 60)}: {found.message}"
            hint = "Follow the steps under `keys`." if found.code == "lane_corrupt" else found.hint
            yield report("health", message, *filter(None, [hint]), code=found.code, queues=names)


def check_lane_counts(app: EchoMQ, queue: str | None) -> Iterator[Finding]:
    """Report wrong counts of active jobs in one queue, or in every registered queue."""
    inspector = app.inspector()
    for name in inspector.queues() if queue is None else [queue]:
        if wrong := state_of(app).backend.sync.merged_queue(name).miscounted_lanes():
            first = wrong[0]
            yield problem(
                "lanes",
                f"Queue {name} has a wrong count of active jobs in {pluralize(len(wrong), 'lane')}, such as"
                f" {first.lane} ({first.stored} instead of {first.actual}). A lane with a concurrency limit can then"
                " stop, or exceed the limit.",
                f"Start a worker, which corrects the counts, or call app.jobs({name!r}).repair()",
                queue=name,
                lanes=[lane.lane for lane in wrong],
            )


def check_retention(app: EchoMQ, queue: str | None, findings: Sequence[Finding]) -> Iterator[Finding]:
    """Report records that take so much memory that they may be dropped or fill a server, and a guessed budget."""
    inspector, connections = app.inspector(), state_of(app).session.sync
    server = _find_server_memory(findings)
    is_guessed = server.maxmemory is None
    by_server = defaultdict[Address, defaultdict[str, list[QueueMemory]]](lambda: defaultdict(list))
    for name in inspector.queues() if queue is None else [queue]:
        for keys in state_of(app).backend.sync.merged_queue(name).list_keys():
            by_server[connections.node_for(keys.base)][name].append(connections.run(measure_records(keys)))
            if is_guessed and (policy := connections.run(retention_policy(keys))) and policy.budget_bytes:
                is_guessed = False
    if is_guessed:
        yield note(
            "budget",
            f"The server hides its `maxmemory`, so the retention budget is {format_bytes(server.default_budget)}"
            " whatever the size of your plan. Beyond the budget, the oldest results and history are dropped.",
            'Declare a third of the plan\'s memory, in bytes: EchoMQ(retention={"*": {"budget_bytes": ...}})',
            budget_bytes=server.default_budget,
        )
    for queues in by_server.values():  # Each server has a budget of its own.
        yield from _check_budget({name: merge_memory(found) for name, found in queues.items()}, server)


def _find_server_memory(findings: Sequence[Finding]) -> ServerMemory:
    """Return the size that the server checks have read. If they could not, assume the worst: that there is no limit."""
    for finding in findings:
        match finding.check, finding.facts:
            case "memory", {"maxmemory_bytes": int(limit)} if limit:
                return ServerMemory(limit, maxmemory=limit)
            case "info", {"hidden": list(hidden), "machine_bytes": int() | None as machine} if "maxmemory" in hidden:
                return ServerMemory(machine or 0)
    return ServerMemory(maxmemory=0)


def _check_budget(found: Mapping[str, QueueMemory], server: ServerMemory) -> Iterator[Finding]:
    default = server.default_budget if server.keeps_dead else 0
    budget = max(each.budget or 0 for each in found.values()) or default
    for kind, cure in _CURES.items():
        sizes = {name: each.sizes[kind] for name, each in found.items()}
        total = sum(sizes.values())
        if kind == "dead" and server.keeps_dead:
            if total > (server.maxmemory * WARNING_SHARE if server.maxmemory else budget):
                name = max(sizes, key=sizes.__getitem__)
                yield _dead_jobs_finding(name, found[name], total, server.maxmemory)
        elif budget and total > budget * WARNING_SHARE:
            name = max(sizes, key=sizes.__getitem__)
            task = next(iter(found[name].results)) if kind == "results" else None
            yield problem(
                "retention",
                f"{'Dead jobs and failed workflows' if kind == 'dead' else kind.title()} take {format_bytes(total)}"
                f" of the retention budget of {format_bytes(budget)}, beyond which the oldest are dropped unless a"
                f" `retention` keeps them. Most are in queue {name}" + (f", from task {task}." if task else "."),
                f"{cure}, or raise `maxmemory`. To free them now: echomq queue memory {name} --free {kind}",
                queue=name,
                task=task,
                kind=kind,
                used_bytes=total,
            )


def _dead_jobs_finding(queue: str, memory: QueueMemory, total: int, maxmemory: int | None) -> Finding:
    limit = f" of the `maxmemory` of {format_bytes(maxmemory)}" if maxmemory else ""
    # `--free` refuses to drop what a policy keeps.
    cure = (
        f"To free them now: echomq queue memory {queue} --free dead"
        if memory.failed_ms is None
        else "To free them sooner, shorten `failed` in the queue's `retention`"
    )
    return problem(
        "retention",
        f"Dead jobs and failed workflows take {format_bytes(total)}{limit}."
        f" They are not dropped to make room, so enqueues fail when the server is full. Most are in queue {queue}.",
        f"{_CURES['dead']}, or raise `maxmemory`. {cure}",
        queue=queue,
        task=None,
        kind="dead",
        used_bytes=total,
    )


def check_outbox(app: EchoMQ) -> Iterator[Finding]:
    """Report the state of the outbox, as the workers that relay it have reported it.

    If no worker relays the outbox, report that instead, provided that the outbox has been used recently.
    """
    if not (statuses := [worker.outbox for worker in app.inspector().workers() if worker.outbox is not None]):
        yield from _check_unrelayed_outbox(app)
        return
    error = next((status.error for status in statuses if status.error), None)
    failed, lag_s = max(status.failed for status in statuses), max(status.lag for status in statuses)
    lag = f"The oldest job in the outbox has waited for {format_rough_duration(int(lag_s))}."
    if error is not None:
        action = "Check that the database is reachable, and that the table's migration has been applied"
        yield problem("outbox", f"A worker cannot use the outbox table: {error}", action, error=error)
    if failed:
        action = "See why: echomq outbox list --failed --app APP"
        yield problem("outbox", f"The server rejects {pluralize(failed, 'job')} in the outbox.", action, failed=failed)
    if lag_s > MAX_OUTBOX_LAG_S:
        yield problem("outbox", lag, "Check the workers' logs, and: echomq outbox list --app APP", lag=lag_s)
    elif error is None and not failed:
        yield ok("outbox", f"Workers relay the outbox, with a lag of {lag_s:.1f}s.", lag=lag_s)
    for server, count in {server: count for status in statuses for server, count in status.unrelayed.items()}.items():
        yield problem(
            "outbox",
            f"The outbox has {pluralize(count, 'job')} for the unknown server {server}, which no worker relays.",
            f"If that was an address of this deployment, adopt them: echomq outbox retry --server {server} --app APP."
            f" If it belongs to a deployment that is gone: echomq outbox drop --server {server} --app APP",
            server=server,
            unrelayed=count,
        )


def _check_unrelayed_outbox(app: EchoMQ) -> Iterator[Finding]:
    # Producers that use the outbox renew this marker on the server, so its age shows when the outbox was last used.
    age_s = app.shared().get_markers(USE_MARKER, [USE_MARKER]).get(USE_MARKER)
    if age_s is not None and age_s < _OUTBOX_UNUSED_AFTER_S:
        # If the last use was long ago, the application may have turned the outbox off since, so only give a note.
        report = problem if age_s < _OUTBOX_IDLE_AFTER_S else note
        yield report(
            "outbox",
            f"The outbox was in use {format_rough_duration(int(age_s))} ago, but no live worker relays it. Its table"
            " keeps growing, and jobs that could not be sent stay there.",
            "Start a worker whose application enables the outbox too",
            used_ago=age_s,
        )
