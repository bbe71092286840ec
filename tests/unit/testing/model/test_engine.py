"""The model as a server: answers, refusals, and the audit that a refusal changes nothing."""

import pytest

from echomq.errors import WrongTypeError
from echomq.protocol.call import Call, ErrorReply, Reply, Transition
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Duplicate, Enqueued
from echomq.protocol.transitions.enqueue import enqueue
from echomq.testing.model import engine
from echomq.testing.model.engine import Model
from echomq.testing.model.lib.script import CallArgs
from echomq.testing.model.store.keyspace import Keyspace
from tests.unit.testing.model.raw_client import RawModelClient

TRANSITION = Transition(name="probe", keys=("job",), args=("id", "cap"), more_args=("a", "b"), idempotent=True)


def test_a_call_is_answered_by_its_own_decoder(q: RawModelClient) -> None:
    model, keys = Model(Keyspace()), QueueKeys("q")
    assert model.run(enqueue(keys, q.job(1), b"x", max_attempts=3)) == Enqueued(q.job(1))
    assert model.run(enqueue(keys, q.job(1), b"y")) == Duplicate(q.job(1))
    assert model.keyspace.hash(keys.job(q.job(1))).get(b"payload") == b"x"


def test_a_key_of_another_kind_is_an_error_reply_naming_it(q: RawModelClient) -> None:
    model, keys = Model(Keyspace(), audit=True), QueueKeys("q")
    model.keyspace.string(keys.job(q.job(1))).set(b"x")
    with pytest.raises(WrongTypeError, match=str(q.job(1))):
        model.run(enqueue(keys, q.job(1), b"x"))


def test_what_is_given_has_the_declared_names_and_numbers_are_text() -> None:
    given = CallArgs.of(TRANSITION, (b"row",), (b"J", 7, b"x", 1, b"y", 2))
    assert given.keys == {"job": b"row"}
    assert given.args == {"id": b"J", "cap": b"7"}
    assert given.more_args == ((b"x", b"1"), (b"y", b"2"))


def test_an_argument_left_out_is_empty() -> None:
    assert CallArgs.of(TRANSITION, (b"row",), (b"J",)).args == {"id": b"J", "cap": b""}


def test_the_audit_finds_a_body_that_writes_and_then_refuses(monkeypatch: pytest.MonkeyPatch) -> None:
    def careless(space: Keyspace, given: CallArgs) -> Reply:
        space.string(given.keys["job"]).set(b"x")
        return ErrorReply("EMQSTALE too late")

    monkeypatch.setattr(engine, "BODIES", {"probe": careless})
    call: Call[Reply] = Call(TRANSITION, (b"k",), (b"J", 1), lambda reply: reply, "probe")
    with pytest.raises(AssertionError, match="probe of probe was refused"):
        Model(Keyspace(), audit=True).run(call)
    assert isinstance(Model(Keyspace()).run(call), ErrorReply)
