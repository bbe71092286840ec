"""The keys and the stored forms."""

import base64
import hmac
from typing import Any

import msgspec
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from echomq import Context, EchoMQ, Retry, Snooze
from echomq._utils.errors import MissingKeyError
from echomq.app import state_of
from echomq.errors import InvalidOptionError
from echomq.features.output.position import OutputPosition
from echomq.protocol.output.calls import read_output
from echomq.serialization.durable import signal_from_json
from echomq.serialization.encryption import Keyring
from echomq.serialization.envelope import (
    _READABLE_FIELDS,
    Envelope,
    EnvelopeWriter,
    NodeLink,
    decode_envelope,
    decrypt_payload,
    encrypt_payload,
    find_undecrypted,
)
from echomq.testing import memory_app
from echomq.workflows import chain

KEY, OTHER, HASH = "k" * 32, "o" * 32, "hash:" + "h" * 32
JOB = b"JOB00000000001"
KEYRING = Keyring.from_setting([KEY, HASH], {})


@pytest.mark.parametrize(
    "setting",
    [
        "",
        f'"{KEY},{HASH}"',
        KEY,
        HASH,
        f"none,{HASH}",
        f"short,{HASH}",
        f"{KEY},hash:short",
        f"{KEY},,{HASH}",
        f"{KEY},{HASH},{HASH}x",
    ],
)
def test_incomplete_setting_is_refused_without_repeating_it(setting: str) -> None:
    with pytest.raises(InvalidOptionError) as raised:
        EchoMQ(environ={"ECHOMQ_ENCRYPTION_KEYS": setting})
    assert not [secret for secret in (KEY, HASH, "short") if secret in f"{raised.value} {vars(raised.value)}"]


@pytest.mark.parametrize("setting", [[KEY.encode(), HASH], [None, HASH], {KEY: HASH}, 5, []])
def test_list_must_have_strings(setting: Any) -> None:
    with pytest.raises(InvalidOptionError):
        EchoMQ(encryption_keys=setting)


def test_misspelled_variable_does_not_leave_encryption_off() -> None:
    with pytest.raises(InvalidOptionError):
        EchoMQ(environ={"ECHOMQ_ENCRYPTION_KEY": f"{KEY},{HASH}"})


def test_argument_takes_precedence_over_the_environment() -> None:
    environ = {"ECHOMQ_ENCRYPTION_KEYS": f"{KEY}, {HASH}"}
    assert EchoMQ(environ=environ).registry.keyring.key_ids == KEYRING.key_ids
    assert not EchoMQ(encryption_keys="none", environ=environ).registry.keyring.key_ids


def test_stored_form_is_the_documented_one() -> None:
    key_id, encoded = msgspec.json.decode(KEYRING.encrypt(b"data", b"result", JOB))["value"].split(":")
    data, cipher = base64.b64decode(encoded), AESSIV(hmac.digest(KEY.encode(), b"echomq key", "sha512"))
    assert key_id == hmac.digest(KEY.encode(), b"echomq id", "sha512")[:4].hex()
    assert cipher.decrypt(data[12:], [b"echomq result", data[:12]]) == (JOB + b"\0data\x80").ljust(64, b"\0")


def test_only_repeatable_ciphertexts_are_equal() -> None:
    assert KEYRING.encrypt(b"data", b"result", JOB) != KEYRING.encrypt(b"data", b"result", JOB)
    assert KEYRING.encrypt(b"data", b"result", JOB, is_repeatable=True) == KEYRING.encrypt(
        b"data", b"result", JOB, is_repeatable=True
    )


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
def test_envelope_keeps_what_the_server_reads(encoding: Any) -> None:
    link, headers = NodeLink("JOB00000000000", "mail", 1, previous=[]), {"user": "Ada", "rerun-of": "JOB1"}
    arguments = getattr(msgspec, encoding).encode({"name": "Ada"})
    payload = EnvelopeWriter("greet", 2, encoding).write_with_options(
        arguments, headers=headers, workflow=link, tags=["vip"]
    )
    encrypted = encrypt_payload(KEYRING, payload, JOB)
    envelope = decode_envelope(encrypted)[0]
    assert (envelope.task, envelope.v, envelope.workflow, envelope.headers) == ("greet", 2, link, {"rerun-of": "JOB1"})
    assert (encrypted[1:11], encrypted[-15:]) == (payload[1:11], payload[-15:])
    assert b'Ada"' not in encrypted
    assert decrypt_payload(KEYRING, encrypted, JOB) == payload
    assert encrypt_payload(KEYRING, encrypted, JOB) == encrypted


@pytest.mark.parametrize(
    "payload", [b"\xff raw", b'{"not": "an envelope"}', b'{"task":"greet"}', b'{"task":"greet","to":"Ada L."}']
)
def test_any_payload_survives_and_names_its_missing_key(payload: bytes) -> None:
    encrypted = encrypt_payload(KEYRING, payload, JOB)
    assert b"Ada L." not in encrypted
    assert decrypt_payload(KEYRING, encrypted, JOB) == payload
    error = find_undecrypted(decrypt_payload(Keyring.from_setting([OTHER, HASH], {}), encrypted, JOB))
    assert isinstance(error, MissingKeyError)
    assert error.key_id == KEYRING.key_ids[0]


def test_every_envelope_field_is_readable_or_private_on_purpose() -> None:
    # A private field is stored as null beside the ciphertext, so its type has to allow that.
    assert set(Envelope.__struct_encode_fields__) ^ _READABLE_FIELDS == {
        "args",
        "headers",
        "tick",
        "unauthenticated",
        "untyped",
        "used_fields",
        "withheld",
    }


def test_output_needs_the_key() -> None:
    app = EchoMQ(encryption_keys=[KEY, HASH])
    with memory_app(app) as testing:

        @app.task(name="large")
        def large(ctx: Context) -> None:
            ctx.emit("x" * 65_000)

        job = large.enqueue()
        testing.drain()
        assert [chunk.value for chunk in job.output()] == ["x" * 65_000]
        stored = state_of(app).session.sync.run(read_output(app.jobs("default").keys, job.job_id))
        with pytest.raises(MissingKeyError):
            OutputPosition("0-0", app.registry.types).advance(stored)


@pytest.mark.slow
def test_output_that_fits_in_plain_text_is_not_trimmed() -> None:
    app, tokens = EchoMQ(encryption_keys=[KEY, HASH]), ["x" * 900] * 1100
    with memory_app(app) as testing:

        @app.task(name="answer")
        def answer(ctx: Context) -> None:
            for token in tokens:
                ctx.emit(token)

        job = answer.enqueue()
        testing.drain()
        assert [chunk.value for chunk in job.output()] == tokens


def test_size_limits_apply_to_plain_data_in_memory() -> None:
    app = EchoMQ(encryption_keys=[KEY, HASH], max_payload_bytes=70_000)
    with memory_app(app) as testing:

        @app.task(name="large")
        def large(ctx: Context, text: str) -> str:
            ctx.progress(message="x" * 4000)
            if ctx.checkpoint_value is None:
                ctx.checkpoint(text[:65_000])
                raise Snooze(0)
            return f"{ctx.checkpoint_value}{text[65_000:]}"

        job = large.enqueue("x" * 69_000)
        testing.drain()
        assert job.result() == "x" * 69_000


@pytest.mark.parametrize("keys", [["none"], [KEY, HASH]])
def test_checkpoint_cannot_imitate_a_ciphertext(keys: list[str]) -> None:
    app, imitation = EchoMQ(encryption_keys=keys), {"$echomq": "encrypted", "value": "00000000:Ada"}
    with memory_app(app) as testing:

        @app.task(name="resume")
        def resume(ctx: Context) -> object:
            if ctx.attempt == 1:
                ctx.checkpoint(imitation)
                raise Retry(0)
            return ctx.checkpoint_value

        job = resume.enqueue()
        testing.drain()
        assert job.result(timeout=5) == imitation


def test_typed_signal_cannot_imitate_a_ciphertext() -> None:
    encoded = signal_from_json('{"$echomq": "encrypted", "value": "00000000:Ada"}')
    assert b":Ada" not in KEYRING.encrypt(encoded, b"result", JOB)


@pytest.mark.parametrize("size", [1, 47, 48, 49, 2000, 70_000])
@pytest.mark.parametrize("byte", [b"\0", b"\x80"])
def test_padding_is_removed_exactly(size: int, byte: bytes) -> None:
    assert KEYRING.decrypt(KEYRING.encrypt(byte * size, b"result", JOB), b"result", JOB) == byte * size


def test_envelope_is_bound_to_its_encoding() -> None:
    fields = msgspec.json.decode(encrypt_payload(KEYRING, b'{"task":"greet","args":{}}', JOB))
    assert find_undecrypted(decrypt_payload(KEYRING, msgspec.msgpack.encode(fields), JOB))


@pytest.mark.parametrize("payload", [b'{"task":"greet"}', b'{"task":"greet","args":{},"headers":{"url":"own"}}'])
def test_arguments_and_headers_cannot_be_added_beside_the_ciphertext(payload: bytes) -> None:
    forged = {"args": {"url": "forged"}, "headers": {"url": "forged"}, "url": "forged"}
    fields = msgspec.json.decode(encrypt_payload(KEYRING, payload, JOB)) | forged
    assert decrypt_payload(KEYRING, msgspec.json.encode(fields), JOB) == payload


def test_workflow_passes_results_in_memory() -> None:
    app = EchoMQ(encryption_keys=[KEY, HASH])
    with memory_app(app) as testing:

        @app.task(name="double")
        def double(number: int) -> int:
            return number * 2

        flow = chain(double.node(1), double.node()).enqueue()
        testing.drain()
        assert (flow.result(), app.registry.keyring.plain_reads) == (4, 0)
