"""Encrypts job data on its way to the server, and decrypts it on the way back, if the application has keys.

A *call* is one request to run a transition. The runner that sends an application's calls passes each through
`with_encryption`, so the code above the runner only sees plain data, and its size limits and comparisons do not depend
on encryption.

- Sending: `ENCRYPTED_ARGS` names the arguments of each transition that hold application data.
- Receiving: `decrypt_verdict` walks through a verdict, and `_FIELDS` names the parts that hold application data.

Each ciphertext is bound to a *field*, which is the kind of value, and to an *owner*, which is the id of its job. For
example, `complete` encrypts its `result` argument for the field `result` and the job that completes. If someone with
access to the server copies that ciphertext to another job, or into an error, it no longer decrypts. A value that is
encrypted for `NO_OWNER` is valid for every job.

A workflow's graph stays readable, but it decides whose results a task receives. Parts of the graph therefore get a
*seal*: the ciphertext of an empty value, which works like a signature.

Someone who can write to the server can still put back an older value of the same job and field, reorder or repeat a
job's chunks and signals, or repeat a job in another queue or namespace that has the same keys. The payload of a
schedule or of a debounced job is not bound to an id, because the server decides which job gets it. A plain result,
step, checkpoint or signal is used and reported, but a plain job is dead-lettered: an attacker could otherwise run any
task with an encrypted job's steps.

Decrypting does not raise. A value whose key is missing stays encrypted, and a forged value is marked as `ALTERED`. The
code that needs the value raises later, in `check_decrypted`.

The history of finished jobs is encrypted by the worker's `HistoryWriter`, because doing it here would slow every job.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, cast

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
from echomq.serialization.envelope import decrypt_payload, encrypt_payload, mark_moved, transfer_payload
from echomq.serialization.history import decrypt_batch

# Matches the prefix of an error that stays readable, such as `cancelled: `. It also matches the empty string.
_CAUSE: Final = re.compile(f"(?:(?:{CANCELLED}|{COMPENSATED}|{EXPIRED}|refused)(?:: |$))?".encode())
# A job keeps records of its durable steps (`ctx.step` and similar calls). Records of these kinds hold only names and
# ids, so they are not encrypted.
_STEP_KINDS: Final = (RecordKind.STAGE, RecordKind.DECLARED, RecordKind.WAIT, RecordKind.RECEIVED, RecordKind.WORKFLOW)
_READABLE_KINDS: Final = frozenset(kind.encode() for kind in _STEP_KINDS)
# The keys in an audit entry's `target` that only name things, and are not encrypted.
_READABLE_TARGETS: Final = frozenset({"queue", "lane", "task", "name", "job_id", "workflow_id"})
# The server applies the size limit of a job's output to encrypted chunks, so the limit is multiplied by this factor. At
# worst, encryption turns a chunk of 37 bytes into 203.
_MAX_CHUNK_GROWTH: Final = 6
# Plain results that the server itself stores, for an erased job and for a workflow. No task can return these values.
_SERVER_RESULTS: Final = (b'{"$echomq":"error","value":"was erased"}', *(state.encode() for state in WorkflowState))

_Encrypt = Callable[[Keyring, bytes, bytes], bytes]
"""Takes the keyring, a plain value and the owner, and returns the value to send."""


def _as_field(field: bytes) -> _Encrypt:
    return lambda keyring, value, owner: keyring.encrypt(value, field, owner)


def _encrypt_reason(keyring: Keyring, text: bytes, owner: bytes) -> bytes:
    """Encrypt the text of an error or of a cancellation reason. Both use the field `error`.

    The two share a field because the server stores a reason as the job's error. The text is untrusted, so it is escaped
    first. Otherwise someone could have a ciphertext decrypted by pasting it into the text.
    """
    return keyring.encrypt(escape_marker(text), b"error", owner)


def _encrypt_error(keyring: Keyring, error: bytes, owner: bytes) -> bytes:
    """Encrypt an error, but leave a prefix such as `cancelled: ` readable, because retrying the job depends on it."""
    cause = _CAUSE.match(error)[0]  # type: ignore[index]
    return cause + _encrypt_reason(keyring, error[len(cause) :], owner)


def _encrypt_template(keyring: Keyring, payload: bytes, owner: bytes) -> bytes:
    """Encrypt a schedule's payload the same way each time, because the server compares it to detect a change."""
    return encrypt_payload(keyring, payload, owner, is_repeatable=True)


def _encrypt_workflow_job(keyring: Keyring, job: bytes, owner: bytes) -> bytes:
    """Encrypt the payload in a workflow's job: `<lane> <max attempts> <options> <delay> <payload>`, joined by NULs."""
    *settings, payload = job.split(b"\0", 4)
    return b"\0".join([*settings, encrypt_payload(keyring, payload, owner)])


def _encrypt_chunk(keyring: Keyring, chunk: bytes, owner: bytes) -> bytes:
    """Encrypt the value in a chunk of a job's output, which is stored as `<type> <part> <value>`."""
    type_name, part, value = chunk.split(b" ", 2)
    return b" ".join([type_name, part, keyring.encrypt(value, b"chunk", owner)])


def _encrypt_audit_entry(keyring: Keyring, encoded: bytes, owner: bytes) -> bytes:
    """Encrypt the parts of an audit entry that can quote a job's data, such as a reason or a filter.

    `AuditLog.read` decrypts them.
    """
    entry = msgspec.json.decode(encoded)
    for name in entry["target"].keys() - _READABLE_TARGETS:
        entry["target"][name] = keyring.encrypt(entry["target"][name].encode(), b"audit", owner).decode()
    entry["message"] = keyring.encrypt(entry["message"].encode(), b"audit", owner).decode()
    return msgspec.json.encode(entry)


_PAYLOAD: Final = {"payload": encrypt_payload}
_PROGRESS: Final = {"progress": _as_field(b"progress")}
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
    "complete_reported": {**_RESULT, **_PROGRESS},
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
    "update_progress": _PROGRESS,
}
"""By transition, the arguments that hold application data, and the function that encrypts each.

Steps and signals are not listed, because their field depends on other arguments. See `_apply_special_rules`.
"""

# The values of these transitions are encrypted for `NO_OWNER`. An audit entry belongs to no job. The server copies a
# workflow's reason and a schedule's payload into jobs, and the reader of such a job cannot tell where they came from.
_WITHOUT_OWNER: Final = frozenset({"append_audit", "cancel_workflow", "commit_workflow", "register_schedule"})

# Maps the name under which a value is read to the field that it was encrypted for, such as `last_error` to `error`. A
# name is an attribute of a verdict, or a key of an event or of a job's row.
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

# The transitions whose verdicts are decrypted. Moving a job to another queue is not listed: it uses `transfer_copy`.
_DECRYPTED_REPLIES: Final = frozenset(
    {
        *("claim", "gclaim", "gwclaim", "gbclaim", "take", "take_notices"),
        *("get_job", "get_attempt_info", "get_result", "get_children", "load_journal", "logs", "read_output"),
        *("get_workflow", "get_workflow_nodes", "list_workflows", "list_schedules"),
    }
)

BATCH_READS: Final = frozenset({"read_history", "scan_jobs"})
"""Their verdicts hold up to 1,000 jobs, so the runner passes them to `decrypt_batch_reads` outside the event loop."""


def with_encryption[T](keyring: Keyring, call: Call[T]) -> Call[T]:
    """Return a call that encrypts its arguments or decrypts its verdict. No transition needs both."""
    transition, decode = call.transition, call.decoder
    # The trailing arguments of `scan_jobs` are texts to look for in payloads. Drop them: the server cannot search
    # encrypted data, and must not see what is being searched for.
    if transition.name == "scan_jobs":
        call = replace(call, args=call.args[: len(transition.args)])
    # `take` claims jobs, and only a worker sets its `prefetch` argument. A worker decrypts claimed jobs itself, because
    # it has to do that anyway for the jobs that arrive through its long poll (a blocking claim).
    if transition.name == "take" and dict(zip(transition.args, call.args, strict=False)).get("prefetch"):
        return call
    if transition.name in _DECRYPTED_REPLIES:
        return replace(call, decoder=lambda reply: decrypt_verdict(keyring, decode(reply), call.subject))
    return encrypt_call(keyring, call)


def decrypt_batch_reads[T](keyring: Keyring, calls: Sequence[Call[Any]], verdicts: Sequence[T]) -> list[T]:
    """Decrypt the verdicts of those calls that are among the `BATCH_READS`."""
    return [
        decrypt_verdict(keyring, verdict, call.subject) if call.transition.name in BATCH_READS else verdict
        for call, verdict in zip(calls, verdicts, strict=True)
    ]


def encrypt_call[T](keyring: Keyring, call: Call[T]) -> Call[T]:
    """Return a call with the application's data encrypted, unless the keyring is set to write plain data."""
    name = call.transition.name
    if name not in ("send_signal", "save_step") and not (keyring.encrypts and name in ENCRYPTED_ARGS):
        return call
    # A call's arguments are a flat list. `args` has the fixed arguments by name, and `items` has one dict for each
    # repeated group, such as each job of `enqueue_many`. The dicts keep their order, so the last line can flatten them
    # again.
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
        # The identity deduplicates signals, and is a digest of the caller's key. Hash it with a secret, so that nobody
        # can test guesses of that key.
        args["identity"] = keyring.hash(args["identity"].decode()).encode()
        args["value"] = _encrypt_record(keyring, b"signal", args["name"], args["value"], args["id"])
    elif name == "save_step":
        args["data"] = _encrypt_record(keyring, args["kind"], args["name"], args["data"], args["id"])
    elif name == "rerun_job":  # Each item is a step record that the new job starts with.
        for step in items:
            step["data"] = _encrypt_record(keyring, step["kind"], step["name"], step["data"], args["id"])
    elif name == "append_output":
        args["limit"] *= _MAX_CHUNK_GROWTH
    elif name == "draft_workflow":
        _seal_graph(keyring, args, items)


def _encrypt_record(keyring: Keyring, kind: bytes, name: bytes, data: bytes, job_id: JobId) -> bytes:
    """Encrypt the value of a step or a signal. A signal's `data` is `<value> NUL <sender>`."""
    if kind in _READABLE_KINDS:
        return data
    # The sender stays readable. `sender` includes the NUL byte, and is empty for a step.
    value, *sender = data.partition(b"\0") if kind == b"signal" else (data,)
    return b"".join([keyring.encrypt(value, _record_field(kind, name), job_id.encode()), *sender])


def _seal_graph(keyring: Keyring, workflow: dict[str, Any], nodes: Sequence[dict[str, Any]]) -> None:
    """Append a seal to the workflow's `output`, and to the definition of each node that has a job.

    Both say which jobs' results a reader decrypts. Without seals, someone with access to the server could point them at
    another job. `_check_output` and `_check_node` verify the seals.
    """
    workflow_id = workflow["id"].encode()
    if output := workflow["output"]:
        workflow["output"] += SEAL_SEPARATOR + keyring.seal(b"", b"output " + output, workflow_id).encode()
    # A large workflow is sent in several calls. `first` is the index of the first node in this call.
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
        return NO_OWNER  # The server gives the payload to whichever job holds the unique key.
    if name == "draft_workflow":
        return split_definition(args["definition"]).job_id
    owner = args.get("id", call.subject)
    return owner if isinstance(owner, bytes) else cast("JobId", owner).encode()


def _record_field(kind: bytes, name: bytes) -> bytes:
    """Return the field of a step, a signal or the checkpoint.

    A stored signal is named `<name> <identity>`. Its field only includes the name.
    """
    if kind == b"checkpoint":
        return kind
    return b"signal " + name.partition(b" ")[0] if kind == b"signal" else b"step %b %b" % (kind, name)


def _find_field(name: str, stored: bytes) -> bytes | None:
    """Return the field for a value that is stored under `name`, or None if such a value is never encrypted."""
    # A job's row stores a record under `step:<name>` or `signal:<name>`, as `<number> <kind> ...`. The field depends on
    # the kind, which is the second word.
    if name.startswith(("step:", "signal:")):
        return _record_field(b"".join(stored.split(b" ", 2)[1:2]), name.partition(":")[2].encode())
    return _FIELDS.get(name)


def decrypt_verdict[T](keyring: Keyring, verdict: T, subject: object = None) -> T:
    """Return a copy of a verdict with its encrypted values decrypted, as far as the keys allow.

    The expected owner of a value is the `job_id` of the innermost struct that contains the value. If no such struct has
    a `job_id`, the owner is `subject`, the job that the call was about.
    """
    owner = subject.encode() if isinstance(subject, JobId) else NO_OWNER
    return cast("T", _decrypt(keyring, verdict, "", owner)) if keyring.key_ids else verdict


def _decrypt(keyring: Keyring, value: Any, name: str, owner: bytes) -> Any:
    """Decrypt `value` recursively. `name` is the attribute or key that holds it, and decides the expected field."""
    if type(value) is bytes:
        if name == "payload":
            return decrypt_payload(keyring, value, owner)
        # Plain results that are expected. A child job that has no result reports its own id instead.
        if name == "result" and (value in _SERVER_RESULTS or value == owner):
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
    """Decrypt a result, step or checkpoint, which must consist of exactly one ciphertext.

    Application code receives these values, and text around a ciphertext could only be forged. Any other value is
    therefore not decrypted at all, and is reported as plain data.
    """
    if is_encrypted(stored):
        return keyring.decrypt(stored, field, owner)
    if stored:
        keyring.report_plain(field.partition(b" ")[0].decode(), owner.decode())
    return stored


def _check_seal(keyring: Keyring, seal: str, field: bytes, owner: bytes) -> str:
    """Return an empty string if a seal is valid. Otherwise return a stand-in for the ciphertexts that depend on it.

    The stand-in is `<key id>:` if the seal's key is missing, or else `ALTERED`. Neither can be decrypted.
    """
    opened = keyring.open(seal, field, owner)
    # If the key is missing, `opened` is the whole seal. Keep only its key id (8 hex digits and a colon), because the
    # rest could smuggle in another ciphertext.
    return "" if isinstance(opened, bytes) else opened[: len("00000000:")] or ALTERED


def _check_output(keyring: Keyring, stored: bytes, workflow_id: bytes) -> bytes:
    """Return a workflow's output without its seal. If the seal is invalid, return what `check_decrypted` rejects."""
    output, _, seal = stored.rpartition(SEAL_SEPARATOR)
    if not (invalid := _check_seal(keyring, seal.decode(errors="replace"), b"output " + output, workflow_id)):
        return output
    # While encryption is being turned on or off, a workflow without a seal is accepted as it is.
    return b'%b%b"}' % (MARKER, invalid.encode()) if keyring.expects_encryption else stored


def _check_node(keyring: Keyring, node: NodeInfo, workflow_id: bytes) -> NodeInfo:
    """Return a workflow's node. If its seal is invalid, make its result and error impossible to decrypt."""
    invalid = _check_seal(keyring, node.seal, _node_field(workflow_id, node.index), (node.job_id or "").encode())
    if not invalid:
        return node
    result = node.result and replace_ciphertexts(node.result, lambda _: invalid)
    error = node.error and replace_ciphertexts(node.error.encode(errors="replace"), lambda _: invalid).decode()
    return replace(node, result=result, error=error)


def _decrypt_struct(keyring: Keyring, value: Struct, owner: bytes) -> Struct:
    """Decrypt the attributes of a struct, after handling the types whose field or owner follows a special rule."""
    if isinstance(value, HistoryBatch):
        with suppress(msgspec.DecodeError, ValueError):  # A batch in an unknown format is ignored later.
            return replace(value, records=decrypt_batch(keyring, value.records))
        return value
    if isinstance(value, Record) and value.kind.encode() not in _READABLE_KINDS:
        field = _record_field(value.kind.encode(), value.name.encode())
        return replace(value, value=_decrypt_whole(keyring, value.value, field, owner))
    # Each result belongs to its child job. Errors may have any owner (None), because a child that has died of a
    # descendant's failure carries the descendant's error.
    if isinstance(value, Children):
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
    """Re-encrypt the data of a job that moves to another queue, or raise `MissingKeyError`.

    The job gets a new id there, so every ciphertext that `job_id` owns must be encrypted again for `copy.job_id`.
    The payload also records the earlier id, from which the job's idempotency keys derive.
    """
    owners = job_id.encode(), copy.job_id.encode()

    def transfer(name: bytes, stored: bytes) -> bytes:
        if name == b"payload":
            return mark_moved(transfer_payload(keyring, stored, *owners), job_id, copy.job_id)
        if (field := _find_field(name.decode(errors="replace"), stored)) is None:
            return stored
        return replace_ciphertexts(stored, lambda ciphertext: keyring.transfer(ciphertext, field, *owners))

    # `fields` is the job's row as a flat list: name, value, name, value.
    fields = [*copy.fields]
    fields[1::2] = map(transfer, fields[::2], fields[1::2], strict=False)
    return replace(copy, fields=fields, output=[transfer(b"data", item) for item in copy.output])
