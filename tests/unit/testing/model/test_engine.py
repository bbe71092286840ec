"""Call dispatch, argument binding and the audit mode of `Model`."""

import pytest

from echomq.errors import WrongTypeError
from echomq.protocol import Duplicate, Enqueued
from echomq.protocol.call import Call, ErrorReply, Reply, Transition
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.keys import QueueKeys
from echomq.testing.model import engine
from echomq.testing.model.engine import Model
from echomq.testing.model.lib.script import CallArgs
from echomq.testing.model.store.keyspace import Keyspace
from tests.unit.testing.model.raw_client import RawModelClient

TRANSITION = Transition(name="probe", keys=("job",), args=("id", "cap"), more_args=("a", "b"), idempotent=True)


def test_run_decodes_reply(client: RawModelClient) -> None:
    model, keys = Model(Keyspace()), QueueKeys("q")
    assert model.run(enqueue(keys, client.job(1), b"x", max_attempts=3)) == Enqueued(client.job(1))
    assert model.run(enqueue(keys, client.job(1), b"y")) == Duplicate(client.job(1))
    assert model.keyspace.hash(keys.job(client.job(1))).get(b"payload") == b"x"


def test_wrong_type_error_names_key(client: RawModelClient) -> None:
    model, keys = Model(Keyspace(), audit=True), QueueKeys("q")
    model.keyspace.string(keys.job(client.job(1))).set(b"x")
    with pytest.raises(WrongTypeError, match=str(client.job(1))):
        model.run(enqueue(keys, client.job(1), b"x"))


def test_call_args_are_bound_by_name_as_bytes() -> None:
    call_args = CallArgs.of(TRANSITION, (b"row",), (b"J", 7, b"x", 1, b"y", 2))
    assert call_args.keys == {"job": b"row"}
    assert call_args.args == {"id": b"J", "cap": b"7"}
    assert call_args.more_args == ((b"x", b"1"), (b"y", b"2"))


def test_omitted_argument_is_empty() -> None:
    assert CallArgs.of(TRANSITION, (b"row",), (b"J",)).args == {"id": b"J", "cap": b""}


def test_audit_detects_write_before_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def writes_then_fails(space: Keyspace, call_args: CallArgs) -> Reply:
        space.string(call_args.keys["job"]).set(b"x")
        return ErrorReply("EMQSTALE too late")

    monkeypatch.setattr(engine, "BODIES", {"probe": writes_then_fails})
    call: Call[Reply] = Call(TRANSITION, (b"k",), (b"J", 1), lambda reply: reply, "probe")
    with pytest.raises(AssertionError, match="probe of probe failed"):
        Model(Keyspace(), audit=True).run(call)
    assert isinstance(Model(Keyspace()).run(call), ErrorReply)
