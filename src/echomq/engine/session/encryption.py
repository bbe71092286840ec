"""Encrypts the application's data in calls, and decrypts it in verdicts.

If the application has keys, the runner passes each call through `with_encryption`, which looks up its transition in
`ENCRYPTED_ARGS` and `_DECRYPTED_REPLIES`. Callers only see plain data, so their size limits and comparisons do not
depend on encryption. A worker's `HistoryWriter` encrypts its own records, because doing it here would slow every job.

Each value is bound to its job and its field. A verdict is only decrypted where `_FIELDS` expects that field.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar, cast

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from echomq.errors import CANCELLED, COMPENSATED, EXPIRED
from echomq.protocol.call import Call
from echomq.protocol.enqueue.records import Children, UniqueRule
from echomq.protocol.ids import JobId
from echomq.protocol.moves.calls import JobCopy
from echomq.protocol.results.records import HistoryBatch
from echomq.protocol.steps.records import Record, RecordKind
from echomq.protocol.workflows.calls import SEAL_SEPARATOR, split_definition
from echomq.protocol.workflows.records import NodeInfo, WorkflowInfo, WorkflowState
from echomq.serialization.encryption import (
    ALTERED,
    MARKER,
    NO_OWNER,
    Keyring,
    escape_marker,
    is_encrypted,
    replace_ciphertexts,
)
from echomq.serialization.envelope import decrypt_payload, encrypt_payload, transfer_payload
from echomq.serialization.history import decrypt_batch

T = TypeVar("T")

_CAUSE: Final = re.compile(f"(?:(?:{CANCELLED}|{COMPENSATED}|{EXPIRED}|refused)(?:: |$))?".encode())
_STEP_KINDS: Final = (RecordKind.STAGE, RecordKind.DECLARED, RecordKind.WAIT, RecordKind.RECEIVED, RecordKind.WORKFLOW)
_READABLE_KINDS: Final = frozenset(kind.encode() for kind in _STEP_KINDS)  # Their values are names and ids.
_READABLE_TARGETS: Final = frozenset({"queue", "lane", "task", "name", "job_id", "workflow_id"})
_MAX_CHUNK_GROWTH: Final = 6  # Scales the output's size limit: at worst, encryption turns 37 bytes into 203.
# The server itself stores these, for an erased job and for a workflow. No task can return one.
_SERVER_RESULTS: Final = (b'{"$echomq":"error","value":"was erased"}', *(state.encode() for state in WorkflowState))

_Encrypt = Callable[[Keyring, bytes, bytes], bytes]
"""Encrypts a value for an owner."""


def _as_field(field: bytes) -> _Encrypt:
    return lambda keyring, value, owner: keyring.encrypt(value, field, owner)


def _encrypt_reason(keyring: Keyring, text: bytes, owner: bytes) -> bytes:
    """Encrypt untrusted text. It is escaped first, so that nobody can have a ciphertext decrypted by pasting it in."""
    return keyring.encrypt(escape_marker(text), b"error", owner)  # The server turns reasons into errors.


def _encrypt_error(keyring: Keyring, error: bytes, owner: bytes) -> bytes:
    """Encrypt an error except for a prefix such as `cancelled: `, on which a retry of the job depends."""
    cause = _CAUSE.match(error)[0]  # type: ignore[index]
    return cause + _encrypt_reason(keyring, error[len(cause) :], owner)


def _encrypt_template(keyring: Keyring, payload: bytes, owner: bytes) -> bytes:
    """Encrypt a schedule's payload the same way each time, because the server compares it to detect a change."""
    return encrypt_payload(keyring, payload, owner, is_repeatable=True)


def _encrypt_workflow_job(keyring: Keyring, job: bytes, owner: bytes) -> bytes:
    """Encrypt the payload of a workflow's job, which follows four NUL-terminated settings."""
    *settings, payload = job.split(b"\0", 4)
    return b"\0".join([*settings, encrypt_payload(keyring, payload, owner)])


def _encrypt_chunk(keyring: Keyring, chunk: bytes, owner: bytes) -> bytes:
    """Encrypt the value in a chunk of a job's output, which is stored as `<type> <part> <value>`."""
    type_name, part, value = chunk.split(b" ", 2)
    return b" ".join([type_name, part, keyring.encrypt(value, b"chunk", owner)])


def _encrypt_audit_entry(keyring: Keyring, encoded: bytes, owner: bytes) -> bytes:
    """Encrypt the fields that can quote a job's data, such as a reason or a filter. `AuditLog.read` decrypts them."""
    entry = msgspec.json.decode(encoded)
    for name in entry["target"].keys() - _READABLE_TARGETS:
        entry["target"][name] = keyring.encrypt(entry["target"][name].encode(), b"audit", owner).decode()
    entry["message"] = keyring.encrypt(entry["message"].encode(), b"audit", owner).decode()
    return msgspec.json.encode(entry)


_PAYLOAD: Final = {"payload": encrypt_payload}
_REASON: Final = {"reason": _encrypt_reason}
_RESULT: Final = {"result": _as_field(b"result")}

ENCRYPTED_ARGS: Final[Mapping[str, Mapping[str, _Encrypt]]] = {
    "add_log": {"line": _as_field(b"log")},
    "append_audit": {"entry": _encrypt_audit_entry},
    "append_output": {"chunk": _encrypt_chunk, "parts": _as_field(b"parts")},
    "cancel": _REASON,
    "cancel_workflow": _REASON,
    "commit_workflow": _REASON,
    "complete": _RESULT,
    "complete_many": _RESULT,
    "complete_recorded": _RESULT,
    "draft_workflow": {"job": _encrypt_workflow_job},
    "enqueue": _PAYLOAD,
    "enqueue_many": _PAYLOAD,
    "enqueue_unique": _PAYLOAD,
    "genqueue": _PAYLOAD,
    "register_schedule": {"template": _encrypt_template},
    "rerun_job": _PAYLOAD,
    "retry": {"reason": _encrypt_error},
    "save_failures": {"failures": _as_field(b"failures")},
    "schedule": {**_PAYLOAD, "last_error": _encrypt_error},
    "suspend": {"failure": _encrypt_error},
    "update_data": _PAYLOAD,
    "update_progress": {"progress": _as_field(b"progress")},
}
"""The arguments that hold application data, and how to encrypt them. `encrypt_call` adds steps and signals."""

# An audit entry has no job, and the server copies the others to jobs that their reader cannot trace back to them.
_WITHOUT_OWNER: Final = frozenset({"append_audit", "cancel_workflow", "commit_workflow", "register_schedule"})

# For each name in a verdict, a row or an event, the field that its ciphertexts must have.
_FIELDS: Final = {
    name: field
    for field, names in {
        b"checkpoint": ("checkpoint",),
        b"chunk": ("data",),
        b"error": ("error", "last_error", "moved_error", "ending", "cancel", "cancel_reason", "reason", "detail"),
        b"failures": ("failures",),
        b"log": ("lines",),
        b"parts": ("output", "output_parts"),
        b"progress": ("progress",),
        b"result": ("result",),
    }.items()
    for name in names
}

# The transitions whose verdicts are decrypted. A move uses `transfer_copy` instead.
_DECRYPTED_REPLIES: Final = frozenset(
    {
        *("claim", "gclaim", "gwclaim", "gbclaim", "take", "take_notices"),
        *("get_job", "get_attempt_info", "get_result", "get_children", "load_journal", "logs", "read_output"),
        *("get_workflow", "get_workflow_nodes", "list_workflows", "list_schedules"),
    }
)

BATCH_READS: Final = frozenset({"read_history", "scan_jobs"})
"""Their verdicts hold up to 1,000 jobs, so the runner passes them to `decrypt_batch_reads` outside the event loop."""


def with_encryption(keyring: Keyring, call: Call[T]) -> Call[T]:
    """Return a call that sends encrypted data, and whose verdict has plain data as far as the keys allow."""
    transition, decode = call.transition, call.decoder
    if transition.name == "scan_jobs":  # The server cannot search encrypted data, and must not see what is searched.
        call = replace(call, args=call.args[: len(transition.args)])
    if transition.name == "take" and dict(zip(transition.args, call.args, strict=False)).get("prefetch"):
        return call  # Only a worker prefetches. It decrypts the jobs itself, as it has to after a long poll.
    if transition.name in _DECRYPTED_REPLIES:
        return replace(call, decoder=lambda reply: decrypt_verdict(keyring, decode(reply), call.subject))
    return encrypt_call(keyring, call)


def decrypt_batch_reads(keyring: Keyring, calls: Sequence[Call[Any]], verdicts: Sequence[T]) -> list[T]:
    """Decrypt the verdicts of those calls that are among the `BATCH_READS`."""
    return [
        decrypt_verdict(keyring, verdict, call.subject) if call.transition.name in BATCH_READS else verdict
        for call, verdict in zip(calls, verdicts, strict=True)
    ]


def encrypt_call(keyring: Keyring, call: Call[T]) -> Call[T]:
    """Return a call with the application's data encrypted, if the keyring does that."""
    name = call.transition.name
    if name not in ("send_signal", "save_step") and not (keyring.encrypts and name in ENCRYPTED_ARGS):
        return call
    args, items = call.transition.name_args(call.args)
    _apply_special_rules(keyring, name, args, items)
    for argument, encrypt in ENCRYPTED_ARGS.get(name, {}).items():
        for values in [args] if argument in call.transition.args else items:
            if values.get(argument):
                values[argument] = encrypt(keyring, values[argument], _find_owner(call, args | values))
    return replace(call, args=[value for values in (args, *items) for value in values.values()])


def _apply_special_rules(keyring: Keyring, name: str, args: dict[str, Any], items: list[dict[str, Any]]) -> None:
    """Make the changes to a call's arguments that `ENCRYPTED_ARGS` cannot express. `name` is the transition."""
    if name == "send_signal":
        args["identity"] = keyring.hash(args["identity"].decode()).encode()  # It is derived from the caller's key.
        args["value"] = _encrypt_record(keyring, b"signal", args["name"], args["value"], args["id"])
    elif name == "save_step":
        args["data"] = _encrypt_record(keyring, args["kind"], args["name"], args["data"], args["id"])
    elif name == "rerun_job":
        for step in items:
            step["data"] = _encrypt_record(keyring, step["kind"], step["name"], step["data"], args["id"])
    elif name == "append_output":
        args["limit"] *= _MAX_CHUNK_GROWTH
    elif name == "draft_workflow":
        _seal_graph(keyring, args, items)


def _encrypt_record(keyring: Keyring, kind: bytes, name: bytes, data: bytes, job_id: JobId) -> bytes:
    """Encrypt the value of a step or a signal. A signal's sender follows a NUL byte, and stays readable."""
    if kind in _READABLE_KINDS:
        return data
    value, *sender = data.partition(b"\0") if kind == b"signal" else (data,)
    return b"".join([keyring.encrypt(value, _record_field(kind, name), job_id.encode()), *sender])


def _seal_graph(keyring: Keyring, workflow: dict[str, Any], nodes: Sequence[dict[str, Any]]) -> None:
    """Bind each node's job and the output to their workflow, since they decide whose results are decrypted."""
    workflow_id = workflow["id"].encode()
    if output := workflow["output"]:
        workflow["output"] += SEAL_SEPARATOR + keyring.seal(b"", b"output " + output, workflow_id).encode()
    for index, node in enumerate(nodes, workflow["first"]):
        if job_id := split_definition(node["definition"]).job_id:
            node["definition"] += SEAL_SEPARATOR + keyring.seal(b"", _node_field(workflow_id, index), job_id).encode()


def _node_field(workflow_id: bytes, index: int) -> bytes:
    return b"node %b %d" % (workflow_id, index)


def _find_owner(call: Call[object], args: Mapping[str, Any]) -> bytes:
    """Return the id of the job that a value belongs to, given the arguments of the call and of the value's group."""
    name = call.transition.name
    if name in _WITHOUT_OWNER:
        return NO_OWNER
    if name == "enqueue_unique" and args["rule"] == UniqueRule.DEBOUNCE.encode():
        return NO_OWNER  # The server gives the payload to whichever job holds the key.
    if name == "draft_workflow":
        return split_definition(args["definition"]).job_id
    owner = args.get("id", call.subject)
    return owner if isinstance(owner, bytes) else cast("JobId", owner).encode()


def _record_field(kind: bytes, name: bytes) -> bytes:
    """Return the field of a step, a signal or the checkpoint. A signal's identity is not part of it."""
    if kind == b"checkpoint":
        return kind
    return b"signal " + name.partition(b" ")[0] if kind == b"signal" else b"step %b %b" % (kind, name)


def _find_field(name: str, stored: bytes) -> bytes | None:
    """Return the field of the ciphertexts under a name in a verdict or a row, or None if it holds none."""
    if name.startswith(("step:", "signal:")):  # The value starts with `<number> <kind> `.
        return _record_field(b"".join(stored.split(b" ", 2)[1:2]), name.partition(":")[2].encode())
    return _FIELDS.get(name)


def decrypt_verdict(keyring: Keyring, verdict: T, subject: object = None) -> T:
    """Return a copy of a verdict with its encrypted values decrypted, as far as the keys allow.

    A value has to belong to the `job_id` of the closest record around it, or else to the subject of the call.
    """
    owner = subject.encode() if isinstance(subject, JobId) else NO_OWNER
    return cast("T", _decrypt(keyring, verdict, "", owner)) if keyring.key_ids else verdict


def _decrypt(keyring: Keyring, value: Any, name: str, owner: bytes) -> Any:
    if type(value) is bytes:
        if name == "payload":
            return decrypt_payload(keyring, value, owner)
        if name == "result" and (value in _SERVER_RESULTS or value == owner):  # A child without a result has its id.
            return value
        if name in ("result", "checkpoint"):
            return _decrypt_whole(keyring, value, _FIELDS[name], owner)
        return keyring.decrypt(value, field, owner) if (field := _find_field(name, value)) else value
    if type(value) is str:
        return keyring.decrypt_text(value, _FIELDS[name], owner) if name in _FIELDS else value
    if type(value) in (list, tuple):
        return type(value)(_decrypt(keyring, item, name, owner) for item in value)
    if type(value) is dict:
        return {
            key: _decrypt(keyring, item, key.decode(errors="replace") if type(key) is bytes else str(key), owner)
            for key, item in value.items()
        }
    return _decrypt_struct(keyring, value, owner) if isinstance(value, Struct) else value


def _decrypt_whole(keyring: Keyring, stored: bytes, field: bytes, owner: bytes) -> bytes:
    """Decrypt a value that application code receives, or report it as plain. Text around a ciphertext is forged."""
    if is_encrypted(stored):
        return keyring.decrypt(stored, field, owner)
    if stored:
        keyring.report_plain(field.partition(b" ")[0].decode(), owner.decode())
    return stored


def _check_seal(keyring: Keyring, seal: str, field: bytes, owner: bytes) -> str:
    """Return nothing if a seal is valid, or else what replaces the ciphertexts that depend on it."""
    opened = keyring.open(seal, field, owner)
    # The seal's own text could smuggle in another ciphertext, so at most the id of its missing key is kept.
    return "" if isinstance(opened, bytes) else opened[: len("00000000:")] or ALTERED


def _check_output(keyring: Keyring, stored: bytes, workflow_id: bytes) -> bytes:
    """Return a workflow's output without its seal, or else a value that `check_decrypted` rejects."""
    output, _, seal = stored.rpartition(SEAL_SEPARATOR)
    if not (invalid := _check_seal(keyring, seal.decode(errors="replace"), b"output " + output, workflow_id)):
        return output
    return b'%b%b"}' % (MARKER, invalid.encode()) if keyring.expects_encryption else stored


def _check_node(keyring: Keyring, node: NodeInfo, workflow_id: bytes) -> NodeInfo:
    """Return a node whose outcome can only be decrypted if its seal is valid."""
    invalid = _check_seal(keyring, node.seal, _node_field(workflow_id, node.index), (node.job_id or "").encode())
    if not invalid:
        return node
    result = node.result and replace_ciphertexts(node.result, lambda _: invalid)
    error = node.error and replace_ciphertexts(node.error.encode(errors="replace"), lambda _: invalid).decode()
    return replace(node, result=result, error=error)


def _decrypt_struct(keyring: Keyring, value: Struct, owner: bytes) -> Struct:
    if isinstance(value, HistoryBatch):
        with suppress(msgspec.DecodeError, ValueError):  # A batch in an unknown format is ignored later.
            return replace(value, records=decrypt_batch(keyring, value.records))
        return value
    if isinstance(value, Record) and value.kind.encode() not in _READABLE_KINDS:
        field = _record_field(value.kind.encode(), value.name.encode())
        return replace(value, value=_decrypt_whole(keyring, value.value, field, owner))
    if isinstance(value, Children):  # A child that has died of a descendant's failure has that job's error.
        results = {child: _decrypt(keyring, data, "result", child.encode()) for child, data in value.results.items()}
        errors = {child: keyring.decrypt_text(text, b"error", None) for child, text in value.errors.items()}
        return replace(value, results=results, errors=errors)
    if isinstance(value, WorkflowInfo):
        output = value.output and _check_output(keyring, value.output, owner)
        return replace(value, output=output, cancel_reason=_decrypt(keyring, value.cancel_reason, "reason", owner))
    if isinstance(value, NodeInfo) and keyring.expects_encryption and (value.result or value.error):
        value = _check_node(keyring, value, owner)
    job_id = getattr(value, "job_id", None)
    return replace(value, **_decrypt(keyring, asdict(value), "", job_id.encode() if job_id else owner))


def transfer_copy(keyring: Keyring, job_id: JobId, copy: JobCopy) -> JobCopy:
    """Return the copy of a moved job with its data encrypted for its new id, or raise `MissingKeyError`."""
    owners = job_id.encode(), copy.job_id.encode()

    def transfer(name: bytes, stored: bytes) -> bytes:
        if name == b"payload":
            return transfer_payload(keyring, stored, *owners)
        if (field := _find_field(name.decode(errors="replace"), stored)) is None:
            return stored
        return replace_ciphertexts(stored, lambda ciphertext: keyring.transfer(ciphertext, field, *owners))

    fields = [*copy.fields]
    fields[1::2] = map(transfer, fields[::2], fields[1::2])
    return replace(copy, fields=fields, output=[transfer(b"data", item) for item in copy.output])
