"""The envelope: the language-neutral payload format of a task's job.

    {"task": "shop.welcome", "args": {"user_id": 42}}

Producers write envelopes with `EnvelopeWriter`. Workers and tools read them with `decode_envelope`. The same map can be
written in msgpack; the first byte identifies the format. The arguments stay undecoded until the task, and therefore
their types, are known.

Large arguments may be compressed. With encryption on, the arguments and headers are replaced by one ciphertext, and the
other fields stay readable. The ciphertext is only valid for its *owner*, the id of the job.

A *node* is a job that belongs to a workflow. A schedule stores one envelope for all of its jobs.

docs/protocol/jobs.md lists the keys. JSON starts with `{` or whitespace, and has no byte order mark. If a key is
repeated, the last value wins. Times are below 2^53. With `scheduled`, a worker derives idempotency keys from the row's
`schedule` and `tick` instead of the job id. An item of `secrets` is a name in `args`, optionally followed by a dot and
a key or index, and `**` stands for all arguments.

To compress `args`, encode it in the envelope's format, and compress those bytes as a zlib stream (RFC 1950). Write the
stream as base64 in JSON, and as bin in msgpack. Here, `args` was `{"a":1}`:

    {"task": "t", "compression": "zlib",
     "args": {"$compressed": {"$echomq": "$compressed", "value": "eJyrVkpUsjKsBQAIKgIJ"}}}

A node's envelope holds null for each argument that other nodes supply, and `workflow` says where to get the value. In
this example, the argument `numbers` of node 3 is an array of the results of nodes 0, 1 and 2:

    "workflow": {"id": "JOB0JZGkP8smrw", "queue": "default", "step": 3, "inputs": {"numbers": {"range": [0, 3, 1]}}}

A key of `inputs` is a key of `args`, or `*N` for item N of the positional array. See `NodeLink` and `NodeInput`. The
input `{"step": N}` is null if node N did not complete. `{"failure": N}` is an object with the `workflow_id`, `job_id`,
`task`, `queue` and `error` of a failed node that N depends on. Write a node's result with every type tag that applies,
because later nodes read the result with their own annotations.
"""

import zlib
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final, Literal, Self

import msgspec
from msgspec import Meta, Raw

from echomq._utils.errors import task_mismatch_error
from echomq._utils.validation import MAX_SAFE_INTEGER
from echomq.errors import DecodeError
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.sizes import MAX_NODES
from echomq.protocol.tags import TAGS_FIELD
from echomq.protocol.validation import MAX_PRIORITY
from echomq.serialization.codecs import Encoding, describe_codec_error, encode, make_decoder, split_map
from echomq.serialization.encryption import MARKER, Keyring, is_encrypted, replace_ciphertexts, undecrypted_error

MAX_VERSION: Final = 2**31 - 1

NO_TIMEOUT_MS: Final = MAX_SAFE_INTEGER
"""The `timeout_ms` of a job without a time limit. A reader that takes it literally waits for 285,000 years."""

MAX_DISPLAYED_BYTES: Final = 1024 * 1024
"""Larger arguments and results are not decoded for display, because their objects can take 50 times the memory."""

EARLIER_ATTEMPTS_HEADER: Final = "earlier-attempts"
"""The number of earlier attempts that ran as separate jobs, as Celery's retries do."""

RERUN_HEADER: Final = "rerun-of"
"""On the copy of a completed job, the id of the original."""

RERUN_STEPS_HEADER: Final = "rerun-steps"
"""On the copy of a job that runs again from a step, the steps of the original. See `OriginalSteps`."""

Compression = Literal["zlib"]
"""The format in which a task's large arguments are compressed."""

UsedFields = tuple[tuple[str, str, tuple[str, ...]], ...]
"""The fields of the arguments that a worker must know in order to run the job. See `used_fields.py`."""

_MIN_COMPRESSED_BYTES: Final = 1024
_MAX_DECOMPRESSED_BYTES: Final = 8 * 1024 * 1024
_ZLIB_LEVEL: Final = 1  # Producers may compress on an event loop.

_NodeIndex = Annotated[int, Meta(ge=0, le=MAX_NODES)]
_MISSING: Final = Raw()
_READABLE_HEADERS: Final = (EARLIER_ATTEMPTS_HEADER, RERUN_HEADER)
_EMPTY_MAP: Final[dict[Encoding, bytes]] = {"json": b"{}", "msgpack": b"\x80"}


class NodeInput(msgspec.Struct, frozen=True, omit_defaults=True):
    """Describes an argument of a workflow's job that is built from the outcomes of other nodes. One field is set.

    Attributes:
        node: The result of this node.
        range: A list of the results of the nodes in `range(start, stop, stride)`.
        items: A list of other inputs.
        failure: A description of the failure that triggered this node.
    """

    node: _NodeIndex | None = msgspec.field(default=None, name="step")
    range: tuple[_NodeIndex, _NodeIndex, Annotated[int, Meta(ge=1)]] | None = None
    items: "list[NodeInput] | None" = None
    failure: _NodeIndex | None = None


class NodeLink(msgspec.Struct, frozen=True, omit_defaults=True):
    """The workflow that a job belongs to.

    Attributes:
        id: The id of the workflow.
        queue: The queue that stores the workflow.
        node: The index of the job's workflow node.
        shard: The shard of that queue.
        inputs: The arguments that other nodes supply, by stored name.
        previous: For a node with one dependency, an empty list into which the server may insert that dependency's
            result, which saves the worker a read. It must be at the very end of the payload.
    """

    id: Annotated[str, Meta(pattern="^JOB[0-9A-Za-z]{11}$")]
    queue: str
    node: _NodeIndex = msgspec.field(name="step")
    shard: Annotated[int, Meta(ge=0)] = 0
    inputs: dict[str, NodeInput] | None = None
    previous: list[Raw] | None = None

    @classmethod
    def to(
        cls, home: QueueKeys, workflow_id: str, node: int, inputs: dict[str, NodeInput], *, is_inlined: bool
    ) -> Self:
        """Return the link to a workflow that is stored at `home`. `is_inlined` makes room for `previous`."""
        return cls(workflow_id, home.queue, node, home.shard, inputs or None, previous=[] if is_inlined else None)


class _CompressedValue(msgspec.Struct, tag_field="$echomq", tag="$compressed"):
    value: bytes


class _CompressedArguments(msgspec.Struct):
    """The `args` of a compressed job.

    They look like one argument named `$compressed`. A worker that does not support compression therefore sees an
    unknown argument, and defers the job.
    """

    compressed: _CompressedValue = msgspec.field(name="$compressed")


class Envelope(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A decoded envelope. Unknown keys are ignored. Internal.

    Attributes:
        task: The task name.
        args: The arguments, still encoded.
        encrypted: The ciphertext of `args` and `headers`, which are then null, except for echomq's own headers.
        unauthenticated: Set by a reader that expects encryption but finds a plain envelope, which may be forged. If the
            payload is stored again, this flag is encrypted along with the arguments.
            Rewriting a forged payload therefore does not make it authentic.
        v: The version of the task's argument schema.
        by_name: Whether the producer only knew the name of the task, and so could not know its `limit` option.
        untyped: Whether the arguments were never instances of the task's classes, so that the task gets what their
            `__post_init__` makes of them.
        used_fields: See `UsedFields`.
        compression: The format of the arguments, if they are compressed.
        expires_at: The deadline for starting the job, in Unix milliseconds on the server clock.
        scheduled: Whether this is the payload of a schedule, so that the job's row has its tick.
        tick: The Unix time in milliseconds and the time zone of a tick, for a job whose row does not have them. That
            is a scheduled job in the history, or a rerun of a scheduled job.
        moved: For the copy of a moved job, the job's first id and the copy's id. See `first_id`.
        expires_in_ms: For the job of a schedule, the deadline for starting it, counted from its tick.
        timeout_ms: Overrides the task's timeout. `NO_TIMEOUT_MS` removes it.
        grace_ms: Overrides the time from the task's timeout to its hard timeout.
        max_attempts: A copy of the job's attempt limit for the worker, because a claim does not return the limit. The
            server enforces the limit in the row.
        priority: A copy of the priority that the job was enqueued with, which a rerun takes from the history.
        delay_ms: A copy of the delay that the job was enqueued with, which does not count as wait time.
        due_at: Likewise, a copy of the time that the job was scheduled for, in Unix milliseconds.
        headers: User-defined metadata.
        secrets: The paths of the arguments that must not be shown.
        withheld: Only in the history, once the values of `secrets` have been removed. Names the job's data that
            could still quote those values, such as `output`.
        workflow: Set if the job is a node of a workflow.
        tags: The job's tags, separated by spaces. The server only indexes them if they are the first field.
    """

    tags: str = msgspec.field(default="", name=TAGS_FIELD)
    task: Annotated[str, Meta(min_length=1, max_length=128)]
    args: Raw = _MISSING
    encrypted: str | None = None
    unauthenticated: bool | None = None
    v: Annotated[int, Meta(ge=1, le=MAX_VERSION)] = 1
    by_name: bool = False
    untyped: bool | None = None
    used_fields: UsedFields | None = None
    compression: str | None = None
    expires_at: Annotated[int, Meta(ge=0, le=MAX_SAFE_INTEGER)] | None = None
    scheduled: bool = False
    tick: tuple[Annotated[int, Meta(ge=0, le=MAX_SAFE_INTEGER)], str] | None = None
    expires_in_ms: Annotated[int, Meta(ge=1, le=MAX_SAFE_INTEGER)] | None = None
    timeout_ms: Annotated[int, Meta(ge=1, le=MAX_SAFE_INTEGER)] | None = None
    grace_ms: Annotated[int, Meta(ge=0, le=MAX_SAFE_INTEGER)] | None = None
    max_attempts: Annotated[int, Meta(ge=1)] | None = None
    priority: Annotated[int, Meta(ge=-MAX_PRIORITY, le=MAX_PRIORITY)] = 0
    delay_ms: Annotated[int, Meta(ge=0, le=MAX_SAFE_INTEGER)] | None = None
    due_at: Annotated[int, Meta(ge=0, le=MAX_SAFE_INTEGER)] | None = None
    headers: dict[str, str] | None = None
    secrets: tuple[str, ...] | None = None
    withheld: tuple[str, ...] | None = None
    workflow: NodeLink | None = None
    moved: tuple[str, str] | None = None

    def first_id(self, job_id: JobId) -> str:
        """Return the id that the job had before any moves. A rerun has the same payload, but is another job."""
        return self.moved[0] if self.moved and self.moved[1] == str(job_id) else str(job_id)

    def arguments(self, encoding: Encoding, *, max_bytes: int | None = None) -> bytes | Raw:
        """Return the encoded arguments, or an empty map if `args` is absent.

        Raises:
            DecodeError: The arguments are encrypted or exceed `max_bytes`, or compressed ones are corrupt or too large.
        """
        if self.encrypted is not None:
            raise undecrypted_error(self.task, self.encrypted, "payload")
        if self.compression == "zlib":
            return self._decompress(encoding, max_bytes or _MAX_DECOMPRESSED_BYTES)
        if max_bytes is not None and len(self.args) > max_bytes:
            raise DecodeError(self.task, f"its arguments are larger than {max_bytes:,} bytes")
        return _EMPTY_MAP[encoding] if self.args is _MISSING else self.args

    def _decompress(self, encoding: Encoding, max_bytes: int) -> bytes:
        stream = zlib.decompressobj()
        try:
            data = _COMPRESSED_DECODERS[encoding](self.args).compressed.value
            arguments = stream.decompress(data, max_bytes + 1)
            if encoding == "msgpack" and stream.eof:  # Typed decoding would allocate the lengths that arrays claim.
                msgspec.msgpack.decode(arguments, type=Raw)
        except (msgspec.DecodeError, RecursionError, UnicodeError, zlib.error) as error:
            raise DecodeError(self.task, f"invalid compressed arguments: {describe_codec_error(error)}") from error
        if len(arguments) > max_bytes:
            raise DecodeError(self.task, f"its arguments decompress to more than {max_bytes:,} bytes")
        if not stream.eof:
            raise DecodeError(self.task, "its compressed arguments are truncated")
        return arguments


_JSON_DECODER: Final = msgspec.json.Decoder(Envelope)
_MSGPACK_DECODER: Final = msgspec.msgpack.Decoder(Envelope)
_COMPRESSED_DECODERS: Final = {encoding: make_decoder(encoding, _CompressedArguments) for encoding in _EMPTY_MAP}
_JSON_FIRST_BYTES: Final = frozenset(b"{ \t\r\n")
_MSGPACK_FIRST_BYTES: Final = frozenset([*range(0x80, 0x90), 0xDE, 0xDF])  # fixmap, map 16, map 32


OpenedPayload = tuple[Envelope, Encoding]


def decode_envelope(payload: bytes | None) -> OpenedPayload:
    """Return a payload's envelope and its encoding, or raise `DecodeError`."""
    if not payload:
        raise DecodeError(None, "it is empty")
    try:
        if payload[0] in _JSON_FIRST_BYTES:
            return _JSON_DECODER.decode(payload), "json"
        if payload[0] in _MSGPACK_FIRST_BYTES:
            return _MSGPACK_DECODER.decode(payload), "msgpack"
    except Exception as error:
        raise DecodeError(None, f"invalid envelope: {describe_codec_error(error)}") from error
    raise DecodeError(None, f"expected a JSON object or a msgpack map, but it starts with {payload[:1]!r}")


def decompress_payload(payload: bytes | None) -> bytes | None:
    """Return a payload with uncompressed arguments, for display. One that cannot be decompressed is returned as is."""
    try:
        envelope, encoding = decode_envelope(payload)
        if payload is None or envelope.compression != "zlib":
            return payload
        return replace_arguments(payload, envelope.arguments(encoding), encoding)
    except DecodeError, msgspec.DecodeError, UnicodeError:  # `replace_arguments` also decodes unknown keys.
        return payload


_READABLE_FIELDS: Final = frozenset(
    {
        TAGS_FIELD,
        "task",
        "encrypted",
        "v",
        "by_name",
        "compression",
        "expires_at",
        "scheduled",
        "expires_in_ms",
        "timeout_ms",
        "grace_ms",
        "max_attempts",
        "priority",
        "delay_ms",
        "due_at",
        "secrets",
        "workflow",
        "moved",
    }
)
"""The fields that stay in plain text with encryption on. Any other field, including a new one, is encrypted."""


def _payload_field(envelope: Envelope, encoding: Encoding) -> bytes:
    """Return the field name that an envelope's ciphertext is bound to. Under any other name, decryption fails.

    The name includes the task and the workflow link. The link stays readable, but its `inputs` grant access to other
    jobs' results, so it must not be forged. `previous` is left out because the server changes it.
    """
    link = envelope.workflow and msgspec.json.encode(msgspec.structs.replace(envelope.workflow, previous=None))
    return b"payload%b %b %b" % (link or b"", encoding.encode(), envelope.task.encode())


def encrypt_payload(keyring: Keyring, payload: bytes, owner: bytes, *, is_repeatable: bool = False) -> bytes:
    """Encrypt the arguments, headers and unknown keys of an envelope. See `Keyring.seal`.

    A payload that is not an envelope is encrypted as a whole.
    """
    try:
        envelope, encoding = decode_envelope(payload)
        fields: dict[str, object] = {**split_map(encoding, payload)}
    except DecodeError, msgspec.DecodeError, UnicodeError:
        return keyring.encrypt(payload, b"payload", owner, is_repeatable=is_repeatable)
    if envelope.encrypted is not None:
        return payload
    private = {name: value for name, value in fields.items() if name not in _READABLE_FIELDS}
    field = _payload_field(envelope, encoding)
    ciphertext = keyring.seal(encode(encoding, private), field, owner, is_repeatable=is_repeatable)
    # The fields keep their order, because the server looks for tags at the start and for a workflow at the end.
    readable = {**dict.fromkeys(private), "headers": _readable_headers(envelope) or None}
    items = [(name, readable.get(name, value)) for name, value in fields.items()]
    items.insert(1 if items[0][0] == TAGS_FIELD else 0, ("encrypted", ciphertext))
    return encode(encoding, dict(items))


def decrypt_payload(keyring: Keyring, payload: bytes, owner: bytes) -> bytes:
    """Reverse `encrypt_payload` as far as the keys allow.

    Call it only once, because the result looks like a payload that was never encrypted.
    """
    if not keyring.expects_encryption and payload.find(b"encrypted") < 0:
        return payload
    try:
        envelope, encoding = decode_envelope(payload)
        fields: dict[str, object] = {**split_map(encoding, payload)}
    except DecodeError, msgspec.DecodeError, UnicodeError:
        # This is not an envelope, so only decrypt it if it is one ciphertext as a whole. Decrypting a part could turn a
        # forged payload into a valid envelope, with the plain data in a field that stays readable.
        return keyring.decrypt(payload, b"payload", owner) if is_encrypted(payload) else payload
    if envelope.encrypted is None:
        return encode(encoding, {**fields, "unauthenticated": True}) if keyring.expects_encryption else payload
    if keyring.expects_encryption and (link := envelope.workflow) and link.previous:
        # The ciphertext does not cover the result that the server has inserted. Drop that result, so that the worker
        # reads it from the workflow, which authenticates it.
        fields["workflow"] = msgspec.structs.replace(link, previous=[])
    # A string means that decryption has failed. It stays in `encrypted`, so that `Envelope.arguments` raises.
    if isinstance(opened := keyring.open(envelope.encrypted, _payload_field(envelope, encoding), owner), str):
        return encode(encoding, {**fields, "encrypted": opened})
    del fields["encrypted"]
    private, added = split_map(encoding, opened), envelope.headers
    if keyring.expects_encryption:  # Anyone could have put arguments or headers beside the ciphertext.
        fields = {name: value for name, value in fields.items() if name in private or name in _READABLE_FIELDS}
        added = added and _readable_headers(envelope)
    payload = encode(encoding, {**fields, **private})
    if added:
        return replace_headers(payload, {**(decode_envelope(payload)[0].headers or {}), **added}, encoding)
    return payload


def _readable_headers(envelope: Envelope) -> dict[str, str]:
    return {name: text for name, text in (envelope.headers or {}).items() if name in _READABLE_HEADERS}


def transfer_payload(keyring: Keyring, payload: bytes, owner: bytes, new_owner: bytes) -> bytes:
    """Encrypt a stored payload again for another job, such as the copy of a moved job. See `Keyring.transfer`."""
    if is_encrypted(payload):
        return replace_ciphertexts(payload, lambda text: keyring.transfer(text, b"payload", owner, new_owner))
    try:
        envelope, encoding = decode_envelope(payload)
        fields = split_map(encoding, payload)
    except DecodeError, msgspec.DecodeError, UnicodeError:
        return payload
    if (old := envelope.encrypted) is None:
        return payload
    new = keyring.transfer(old, _payload_field(envelope, encoding), owner, new_owner)
    return encode(encoding, {**fields, "encrypted": new})


def find_undecrypted(payload: bytes | None) -> DecodeError | None:
    """Return why `decrypt_payload` has left a payload encrypted, if it has."""
    if payload is None or payload.find(b"encrypted") < 0:
        return None
    if is_encrypted(payload):
        return undecrypted_error(None, payload.removeprefix(MARKER).decode(errors="replace"), "payload")
    try:
        envelope = decode_envelope(payload)[0]
    except DecodeError:
        return None
    return None if envelope.encrypted is None else undecrypted_error(envelope.task, envelope.encrypted, "payload")


def is_unauthenticated(payload: bytes | None) -> bool:
    """Return whether a job was enqueued without the encryption keys that this process requires, and may be forged.

    Args:
        payload: A payload that a worker or a client has read, such as `Context.payload`.

    Returns:
        True if the payload was not encrypted although it had to be.
    """
    if payload is None or payload.find(b"unauthenticated") < 0:
        return False
    try:
        return bool(decode_envelope(payload)[0].unauthenticated)
    except DecodeError:
        return False


def replace_arguments(payload: bytes, arguments: bytes | Raw, encoding: Encoding) -> bytes:
    """Return a valid envelope with other, uncompressed arguments. Unknown keys are preserved."""
    fields = split_map(encoding, payload)
    fields.pop("compression", None)
    fields["args"] = Raw(arguments)
    return encode(encoding, fields)


def replace_headers(payload: bytes, headers: Mapping[str, str], encoding: Encoding) -> bytes:
    """Return a valid envelope with other headers. Unknown keys are preserved."""
    return encode(encoding, {**split_map(encoding, payload), "headers": headers})


def mark_scheduled(payload: bytes) -> bytes:
    """Return a valid envelope for the jobs of a schedule. Unknown keys are preserved."""
    encoding = decode_envelope(payload)[1]
    return encode(encoding, {**split_map(encoding, payload), "scheduled": True})


def mark_moved(payload: bytes, job_id: JobId, copy_id: JobId) -> bytes:
    """Return the envelope for the copy of a moved job. Any other payload is returned unchanged."""
    try:
        envelope, encoding = decode_envelope(payload)
        return encode(encoding, {**split_map(encoding, payload), "moved": (envelope.first_id(job_id), str(copy_id))})
    except DecodeError, msgspec.DecodeError, UnicodeError:
        return payload


def add_tick(payload: bytes, at_ms: int, zone: str) -> bytes:
    """Return an envelope that has the tick of its job. Any other payload is returned unchanged."""
    try:
        encoding = decode_envelope(payload)[1]
        return encode(encoding, {**split_map(encoding, payload), "tick": (at_ms, zone)})
    except DecodeError, msgspec.DecodeError, UnicodeError:
        return payload


def copy_payload(payload: bytes, *, tags: Sequence[str], headers: Mapping[str, str], by_name: bool) -> bytes:
    """Return an envelope for a new job that is due now and never expires. It may be marked as enqueued by name."""
    encoding = decode_envelope(payload)[1]
    replaced = (TAGS_FIELD, "expires_at", "scheduled", "expires_in_ms", "delay_ms", "due_at")
    kept = {name: value for name, value in split_map(encoding, payload).items() if name not in replaced}
    marks = {"by_name": True} if by_name else {}
    return encode(encoding, {TAGS_FIELD: " ".join(tags), **kept, "headers": headers, **marks})


def peek_envelope(payload: bytes | None) -> OpenedPayload | None:
    """Like `decode_envelope`, but return None if the payload is not an envelope."""
    try:
        return decode_envelope(payload)
    except DecodeError:
        return None


def peek_node_link(payload: bytes | None) -> NodeLink | None:
    """Return the workflow that a job belongs to, if any."""
    return opened[0].workflow if (opened := peek_envelope(payload)) else None


def peek_task_name(payload: bytes | None) -> str | None:
    """Return the task name in a payload, or None if the payload is not an envelope."""
    return opened[0].task if (opened := peek_envelope(payload)) else None


def check_task(payload: bytes | None, job_id: JobId, names: Sequence[str]) -> None:
    """Raise `ValidationError` unless the payload is raw or for the task with this name and aliases."""
    actual_task = peek_task_name(payload)
    if actual_task is not None and actual_task not in names:
        raise task_mismatch_error(str(job_id), names[0], actual_task)


class EnvelopeWriter:
    """Wraps the encoded arguments of one task in envelopes."""

    __slots__ = ("_encoding", "_fields", "_prefix", "_suffix")

    def __init__(
        self,
        task: str,
        version: int,
        encoding: Encoding,
        *,
        by_name: bool = False,
        compression: Compression | None = None,
    ) -> None:
        self._encoding = encoding
        self._fields: dict[str, object] = {"task": task} if version == 1 else {"task": task, "v": version}
        if by_name:
            self._fields |= {"by_name": True, "untyped": True}
        if compression is not None:  # Only labels the arguments, which the caller compresses.
            self._fields["compression"] = compression
        # Precompute the bytes around the arguments, so that the common case is a concatenation.
        placeholder = encode(encoding, None)
        self._prefix, self._suffix = encode(encoding, {**self._fields, "args": None}).rsplit(placeholder, 1)

    def write(self, arguments: bytes) -> bytes:
        """Return an envelope without optional fields."""
        return b"%b%b%b" % (self._prefix, arguments, self._suffix)

    def write_with_options(
        self,
        arguments: bytes,
        *,
        expires_at: int | None = None,
        expires_in_ms: int | None = None,
        timeout_ms: int | None = None,
        grace_ms: int | None = None,
        max_attempts: int | None = None,
        priority: int = 0,
        delay_ms: int | None = None,
        due_at: int | None = None,
        headers: Mapping[str, str] | None = None,
        workflow: NodeLink | None = None,
        tags: Sequence[str] = (),
        secrets: Sequence[str] | None = None,
        used_fields: UsedFields = (),
    ) -> bytes:
        """Return an envelope that includes the optional fields that are set."""
        optional = {
            "expires_at": expires_at,
            "expires_in_ms": expires_in_ms,
            "timeout_ms": timeout_ms,
            "grace_ms": grace_ms,
            "max_attempts": max_attempts,
            "priority": priority or None,
            "delay_ms": delay_ms,
            "due_at": due_at,
            "headers": dict(headers) if headers else None,
            "secrets": secrets,
            "used_fields": used_fields or None,
            "workflow": workflow,
        }
        present = {key: value for key, value in optional.items() if value is not None}
        first = {TAGS_FIELD: " ".join(tags)} if tags else {}
        return encode(self._encoding, {**first, **self._fields, "args": Raw(arguments), **present})


class CompressingWriter(EnvelopeWriter):
    """An `EnvelopeWriter` that compresses large arguments if that makes them smaller."""

    __slots__ = ("_compressed",)

    def __init__(self, task: str, version: int, encoding: Encoding, *, by_name: bool = False) -> None:
        super().__init__(task, version, encoding, by_name=by_name)
        self._compressed = EnvelopeWriter(task, version, encoding, by_name=by_name, compression="zlib")

    def write(self, arguments: bytes) -> bytes:
        """Return an envelope without optional fields."""
        compressed = self._compress(arguments)
        return super().write(arguments) if compressed is None else self._compressed.write(compressed)

    def write_with_options(self, arguments: bytes, **options: Any) -> bytes:
        """Return an envelope that includes the optional fields that are set."""
        if (compressed := self._compress(arguments)) is None:
            return super().write_with_options(arguments, **options)
        return self._compressed.write_with_options(compressed, **options)

    def _compress(self, arguments: bytes) -> bytes | None:
        # Arguments that a worker would refuse to decompress are left to the payload size limit.
        if not _MIN_COMPRESSED_BYTES <= len(arguments) <= _MAX_DECOMPRESSED_BYTES:
            return None
        value = _CompressedValue(zlib.compress(arguments, _ZLIB_LEVEL))
        compressed = encode(self._encoding, _CompressedArguments(value))
        return compressed if len(compressed) + len(',"compression":"zlib"') < len(arguments) else None
