"""Whatever a client can send is either encrypted, or listed here as holding no job data.

If one of these tests fails for something that you have added, decide whether it can hold an argument, a result, an
error or text that an operator has typed. If it can, encrypt it in `engine/session/encryption.py`. Otherwise list it.
"""

import ast
from collections.abc import Iterator
from pathlib import Path

import echomq
from echomq.engine.session.encryption import ENCRYPTED_ARGS
from echomq.protocol.catalog import TRANSITIONS
from tests.support.files import find_files

PACKAGE = Path(echomq.__file__).parent

# In any transition, these are a queue's prefix, an id, a name, a number or a position. So is whatever ends in `_ms`.
HARMLESS_ARGS = {
    *("base", "id", "job_id", "token", "group", "name", "task", "gate", "rule", "worker", "version", "options"),
    *("limit", "count", "start", "cursor", "after", "after_id", "after_score", "budget", "keep", "keep_bytes"),
    *("max_attempts", "max_bytes", "most", "rate", "concurrency", "force", "mode", "submission_id", "copy_id"),
}

# Names, ids, numbers, flags and settings too, but under an argument name that could mean more in another transition.
READABLE_ARGS = {
    "accept_move": "state due row_length",
    "add_markers": "marker",  # `app.shared()` is documented as readable.
    "admit": "cost",
    "admit_many": "cost",
    "advance_gates": "passed",
    "append_output": "writer first hook",
    "begin_move": "state target",
    "browse": "newest_first",
    "campaign": "candidate rank state",  # Likewise. Celery beat encrypts its own state.
    "cancel": "state",
    "check_clock": "total",
    "check_continuity": "seen",
    "complete": "superseded",
    "complete_recorded": "max_jobs",
    "complete_reported": "max_jobs",
    "counts": "metric",
    "declare": "release subject location",
    "declared_limits": "declaration",
    "delay": "value unspent unknown unstarted unbatched limited cause",  # See `DeferCause`.
    "deliver": "source sequence",
    "draft_workflow": "first size jobs output roots definition dependencies dependents",
    "drop_failures": "failed_at set",
    "drop_records": "kind skip",
    "due_schedules": "after_name",
    "enqueue_unique": "value expires_at",
    "erase": "state tagged",
    "erase_node": "workflow",
    "erase_records": "number tagged",
    "finish_relay": "marker_id",
    "fire_schedule": "dropped tick",
    "gbclaim": "cap",
    "get_gate_pauses": "after_end after_gate",
    "get_markers": "marker",
    "get_workflow_nodes": "index",
    "greassign": "destination",
    "gweight": "weight",
    "hand_over_schedule": "epoch",
    "index_results": "bytes names",
    "lease_node": "owner node wish",
    "list_failures": "set",
    "list_schedules": "after_name unfired",
    "list_workflows": "state",
    "overview": "exact",
    "pump": "target sequence",
    "read_history": "before ids",
    "read_series": "scope period",
    "reap": "naming unused max_crashes",
    "record_series": "record",
    "record_usage": "since lane record",
    "recount_lanes": "max_active dry_run",
    "register_schedule": "cron zone skipped repeated missed overlap source epoch state",
    "relay": "deadline mark transition",
    "release": "unstarted crashed limited cut_off crash_report",  # A stack has no values.
    "remove": "state",
    "report_worker": "report task_list",  # Workers' reports are documented as readable.
    "reprocess": "fresh",
    "rerun_job": "original_id seen kind saved_at duration place",
    "reschedule": "value",
    "retention_policy": "budget_bytes history keep_results",
    "retry": "crashed cancelled",
    "return_node": "owner node",
    "run_schedule": "tick",
    "save_step": "kind value duration progress undo place not_before",
    "scan_jobs": "source tag backwards after_group",
    "schedule": "value",
    "set_control": "field value",
    "set_limits": "lane_rate lane_concurrency",
    "set_max_backlog": "scope",
    "set_task_rule": "paused",
    "start_child": "step workflow submission place",
    "store_stacks": "dump",
    "suspend": "reason detail due seen cleanup",  # The kind of wait, and signals' names.
    "take": "size wakeups timekeeper prefetch claim_id reports",
    "take_notices": "ticks discards",
    "waiting": "top",
    "wake": "wakeups timekeeper",
    "watch_many": "listener",
}

# Job data that the table cannot describe, and who takes care of it.
PROTECTED_ARGS = {
    "accept_move": "value",  # `transfer_copy` encrypts the copy.
    "complete_recorded": "records",  # `HistoryWriter` encrypts them.
    "complete_reported": "records",  # Likewise.
    "deliver": "instruction",  # The server wrote it, from encrypted data.
    "enqueue_unique": "did",  # `Keyring.hash`
    "erase_entry": "old new",  # What was stored, and `clean_audit_entry`'s version of it.
    "erase_records": "old new",  # What was stored, with and without the erased jobs.
    "publish_events": "message",  # The worker encrypts errors and progress.
    "register_schedule": "unique",  # `Keyring.hash`
    "relay": "argument",  # An outbox row is encrypted when it is stored.
    "remove": "did",  # `Keyring.hash`
    "rerun_job": "did data",  # The key of the original or its id, and `encrypt_call`.
    "save_step": "data",  # `encrypt_call`
    "scan_jobs": "text binary",  # `with_encryption` leaves them out.
    "send_signal": "identity value",  # `encrypt_call`
}

# Raw commands bypass the table. These store nothing, or only read.
HARMLESS_COMMANDS = {
    *("DEL", "EXISTS", "GET", "HGET", "INFO", "PEXPIRE", "PING", "PUBSUB", "TIME", "WAIT", "ZRANGE", "ZREM", "ZSCORE"),
}
RAW_WRITES = {
    ("cli/doctor/collect.py", "EVAL"),  # A probe.
    ("cli/doctor/key_checks.py", "EVAL"),  # They read types and sizes.
    ("dashboard/bulk.py", "SET"),  # The lock, and a record that `BulkRuns` encrypts.
    ("dashboard/tour/scratch.py", "EVAL"),  # The tour has no keys, and its own queues.
    ("engine/session/results/sync_waiter.py", "PUBLISH"),  # An empty message.
    ("testing/server/private.py", "FLUSHALL"),
}


def find_raw_commands() -> Iterator[tuple[str, str]]:
    for path in find_files(PACKAGE, "**/*.py"):
        source = path.read_text("utf-8")
        for node in ast.walk(ast.parse(source)) if "command(" in source else ():
            match node:
                case ast.Call(ast.Attribute(attr="command" | "_command"), [ast.Constant(str(name)), *_]) if (
                    name.isupper()
                ):
                    yield path.relative_to(PACKAGE).as_posix(), name


def test_every_argument_is_encrypted_or_readable_on_purpose() -> None:
    found = {(each.name, name) for each in TRANSITIONS for name in (*each.args, *each.more_args)}
    listed = [(each, name) for each, names in ENCRYPTED_ARGS.items() for name in names]
    for table in (READABLE_ARGS, PROTECTED_ARGS):
        listed += [(each, name) for each, names in table.items() for name in names.split()]
    assert sorted(listed) == sorted(it for it in found if it[1] not in HARMLESS_ARGS and not it[1].endswith("_ms"))


def test_every_raw_write_is_reviewed() -> None:
    assert {(path, name) for path, name in find_raw_commands() if name not in HARMLESS_COMMANDS} == RAW_WRITES
