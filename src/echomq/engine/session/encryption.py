"""Encrypts the application's data in calls, and decrypts it in verdicts.

If the application has keys, the runner passes each call through `with_encryption`, which looks up its transition in
`ENCRYPTED_ARGS` and `_DECRYPTED_REPLIES`. Callers only see plain data, so their size limits and comparisons do not
depend on encryption. A worker's `HistoryWriter` encrypts its own records, because doing it here would slow every job.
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
from echomq.protocol.results.records import HistoryBatch
from echomq.protocol.steps.records import RecordKind
from echomq.serialization.encryption import Keyring, escape_marker
from echomq.serialization.envelope import decrypt_payload, encrypt_payload
from echomq.serialization.history import decrypt_batch

T = TypeVar("T")

_CAUSE: Final = re.compile(f"(?:(?:{CANCELLED}|{COMPENSATED}|{EXPIRED}|refused)(?:: |$))?".encode())
_STEP_KINDS: Final = (RecordKind.STAGE, RecordKind.DECLARED, RecordKind.WAIT, RecordKind.RECEIVED, RecordKind.WORKFLOW)
_READABLE_KINDS: Final = frozenset(kind.encode() for kind in _STEP_KINDS)  # Their values are names and ids.
_READABLE_TARGETS: Final = frozenset({"queue", "lane", "task", "name", "job_id", "workflow_id"})
_MAX_CHUNK_GROWTH: Final = 4  # Scales the output's size limit: at worst, encryption turns 37 bytes into 119.


def _encrypt_text(keyring: Keyring, text: bytes) -> bytes:
    """Encrypt untrusted text. It is escaped first, so that nobody can have a ciphertext decrypted by pasting it in."""
    return keyring.encrypt(escape_marker(text))


def _encrypt_error(keyring: Keyring, error: bytes) -> bytes:
    """Encrypt an error except for a prefix such as `cancelled: `, on which a retry of the job depends."""
    cause = _CAUSE.match(error)[0]  # type: ignore[index]
    return cause + _encrypt_text(keyring, error[len(cause) :])


def _encrypt_template(keyring: Keyring, payload: bytes) -> bytes:
    """Encrypt a schedule's payload the same way each time, because the server compares it to detect a change."""
    return encrypt_payload(keyring, payload, is_repeatable=True)


def _encrypt_workflow_job(keyring: Keyring, job: bytes) -> bytes:
    """Encrypt the payload of a workflow's job, which follows four NUL-terminated settings."""
    *settings, payload = job.split(b"\0", 4)
    return b"\0".join([*settings, encrypt_payload(keyring, payload)])


def _encrypt_signal(keyring: Keyring, stored: bytes) -> bytes:
    value, separator, sender = stored.partition(b"\0")
    return keyring.encrypt(value) + separator + sender


def _encrypt_chunk(keyring: Keyring, chunk: bytes) -> bytes:
    """Encrypt the value in a chunk of a job's output, which is stored as `<type> <part> <value>`."""
    type_name, part, value = chunk.split(b" ", 2)
    return b" ".join([type_name, part, keyring.encrypt(value)])


def _encrypt_audit_entry(keyring: Keyring, encoded: bytes) -> bytes:
    """Encrypt the fields that can quote a job's data, such as a reason or a filter. `AuditLog.read` decrypts them."""
    entry = msgspec.json.decode(encoded)
    for name in entry["target"].keys() - _READABLE_TARGETS:
        entry["target"][name] = keyring.encrypt(entry["target"][name].encode()).decode()
    return msgspec.json.encode({**entry, "message": keyring.encrypt(entry["message"].encode()).decode()})


_PAYLOAD: Final = {"payload": encrypt_payload}
_REASON: Final = {"reason": _encrypt_text}
_RESULT: Final = {"result": Keyring.encrypt}

ENCRYPTED_ARGS: Final[Mapping[str, Mapping[str, Callable[[Keyring, bytes], bytes]]]] = {
    "add_log": {"line": Keyring.encrypt},
    "append_audit": {"entry": _encrypt_audit_entry},
    "append_output": {"chunk": _encrypt_chunk, "parts": Keyring.encrypt},
    "cancel": _REASON,
    "cancel_workflow": _REASON,
    "commit_workflow": _REASON,
    "complete": _RESULT,
    "complete_many": _RESULT,
    "complete_recorded": _RESULT,
    "draft_workflow": {"job": _encrypt_workflow_job},
    "enqueue": _PAYLOAD,
    "enqueue_flow": _PAYLOAD,
    "enqueue_many": _PAYLOAD,
    "enqueue_unique": _PAYLOAD,
    "genqueue": _PAYLOAD,
    "register_schedule": {"template": _encrypt_template},
    "retry": {"reason": _encrypt_error},
    "save_failures": {"failures": Keyring.encrypt},
    "save_step": {"data": Keyring.encrypt},
    "schedule": {**_PAYLOAD, "last_error": _encrypt_error},
    "send_signal": {"value": _encrypt_signal},
    "suspend": {"failure": _encrypt_error},
    "update_data": _PAYLOAD,
    "update_progress": {"progress": Keyring.encrypt},
}
"""For each transition that takes application data, the arguments that hold it and how to encrypt them."""

# The transitions whose verdicts are decrypted. Those that move jobs between queues are left out, as they only copy.
_DECRYPTED_REPLIES: Final = frozenset(
    {
        *("claim", "gclaim", "gwclaim", "gbclaim", "take", "take_notices"),
        *("get_job", "get_attempt_info", "get_result", "get_children", "load_journal", "logs", "read_output"),
        *("get_workflow", "get_workflow_nodes", "list_workflows", "list_schedules", "read_history", "scan_jobs"),
    }
)


def with_encryption(keyring: Keyring, call: Call[T]) -> Call[T]:
    """Return a call that sends encrypted data, and whose verdict has plain data as far as the keys allow."""
    transition, decode = call.transition, call.decoder
    if transition.name == "scan_jobs":  # The server cannot search encrypted data, and must not see what is searched.
        call = replace(call, args=call.args[: len(transition.args)])
    if transition.name in _DECRYPTED_REPLIES:
        return replace(call, decoder=lambda reply: decrypt_verdict(keyring, decode(reply)))
    return encrypt_call(keyring, call)


def encrypt_call(keyring: Keyring, call: Call[T]) -> Call[T]:
    """Return a call with the application's data encrypted, if the keyring does that."""
    transition = call.transition
    if transition.name == "send_signal":  # Its identity is a digest of the caller's key.
        job_id, signal, identity, value = cast("Sequence[bytes]", call.args)
        call = replace(call, args=(job_id, signal, keyring.hash(identity.decode()).encode(), value))
    if not keyring.encrypts or transition.name not in ENCRYPTED_ARGS:
        return call
    args: list[Any] = [*call.args]
    if transition.name == "save_step" and args[transition.args.index("kind")] in _READABLE_KINDS:
        return call
    if transition.name == "append_output":
        args[transition.args.index("limit")] *= _MAX_CHUNK_GROWTH
    for name, encrypt in ENCRYPTED_ARGS[transition.name].items():
        for position in transition.positions(name, len(args)):
            args[position] = args[position] and encrypt(keyring, args[position])
    return replace(call, args=args)


def decrypt_verdict(keyring: Keyring, verdict: T) -> T:
    """Return a copy of a verdict with every encrypted value in it decrypted, as far as the keys allow."""

    def convert(value: Any, name: object = None) -> Any:
        if type(value) is bytes:
            return decrypt_payload(keyring, value) if name in ("payload", b"payload") else keyring.decrypt(value)
        if type(value) is str:
            return keyring.decrypt_text(value)
        if type(value) in (list, tuple):
            return type(value)(map(convert, value))
        if type(value) is dict:
            return {key: convert(item, key) for key, item in value.items()}
        if isinstance(value, HistoryBatch):
            with suppress(msgspec.DecodeError, ValueError):  # A batch in an unknown format is ignored later.
                return replace(value, records=decrypt_batch(keyring, value.records))
        elif isinstance(value, Struct):
            return replace(value, **convert(asdict(value)))
        return value

    return convert(verdict) if keyring.key_ids else verdict
