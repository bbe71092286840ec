"""Who watches a job hears of its end through the module as through the script: from replicas too, and by right."""

from collections.abc import Callable, Iterator
from typing import cast

import pytest

from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Completion, Failed, Finished, Gone, Token
from echomq.protocol.scripts import load_script
from echomq.protocol.transitions.ack import bury, complete, complete_many
from echomq.protocol.transitions.maintenance import reap
from echomq.protocol.transitions.results import decode_notification
from tests.support.case import Case
from tests.support.connection import CommandPart, RawConnection
from tests.support.jobs import J1
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer, valkey_server

KEYS, DATABASE, ONE = QueueKeys("a"), 9, Token(1)
ENDINGS: dict[str, Callable[[], Call[object]]] = {
    "complete": lambda: complete(KEYS, J1, ONE, result=b"r"),
    "complete_many": lambda: complete_many(KEYS, [Completion(J1, ONE, b"r")]),
    "retry": lambda: bury(KEYS, J1, ONE, error="e"),
    "reap": lambda: reap(KEYS, max_attempts=1),
}
endings = pytest.mark.parametrize("name", ENDINGS)
ways = pytest.mark.parametrize("way", ["command", "script", "transaction"])


@pytest.fixture(scope="module")
def primary(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, "--repl-diskless-sync-delay", "0", tcp=True) as server:
        with RawConnection(server.unix_path) as wire:
            for user, channels in {"heard": ["&emq:{a}:*"], "mute": [], "partly": ["&emq:{a}:done:b"]}.items():
                rights = ["on", "nopass", "+@all", "~emq:{a}:*", "resetchannels", *channels]
                assert wire.execute("ACL", "SETUSER", user, *rights) == b"OK"
        yield server


@pytest.fixture
def body(primary: RealServer) -> Iterator[ModuleBody]:
    body = ModuleBody(primary.unix_path)
    try:
        body.subscribe()
        yield body
    finally:
        body.flush()
        body.close()


def give(body: ModuleBody, name: str) -> None:
    body.load(Case(body, KEYS).seed().active(J1, 1, expires=-1 if name == "reap" else 1, watchers=b"a b").state())


def end(wire: RawConnection, call: Call[object], way: str) -> Reply:
    command: list[CommandPart] = [f"EMQ.{call.transition.name.upper()}", *call.keys, *call.args]
    match way:
        case "command":
            return wire.execute(*command)
        case "script":
            return wire.execute("EVAL", load_script(call.transition).text, len(call.keys), *call.keys, *call.args)
        case _:
            return cast("list[Reply]", wire.pipeline([["MULTI"], command, ["EXEC"]])[-1])[0]


def kind(message: bytes) -> type[Finished | Failed | Gone | JobId | None]:
    return type(decode_notification(message))


@endings
@ways
@pytest.mark.parametrize(("user", "channels"), [("heard", "ab"), ("mute", ""), ("partly", "b")])
def test_an_ending_succeeds_and_is_told_as_far_as_its_user_may(
    primary: RealServer, body: ModuleBody, name: str, way: str, user: str, channels: str
) -> None:
    give(body, name)
    with RawConnection(primary.unix_path) as wire:
        assert wire.execute("AUTH", user, "") == b"OK"
        assert wire.execute("SELECT", DATABASE) == b"OK"
        assert not isinstance(end(wire, ENDINGS[name](), way), ErrorReply)
    assert J1 not in cast("dict[bytes, int]", body.dump()[KEYS.active].value if KEYS.active in body.dump() else {})
    heard = body.published()
    assert [channel for channel, _ in heard] == [KEYS.done(listener) for listener in channels]
    assert {kind(message) for _, message in heard} <= {Failed if name in ("retry", "reap") else Finished}


@endings
@ways
def test_who_listens_at_a_replica_hears_the_same(primary: RealServer, body: ModuleBody, name: str, way: str) -> None:
    with valkey_server("--replicaof", f"127.0.0.1 {primary.port}") as replica, RawConnection(replica.unix_path) as ears:
        ears.send([["PSUBSCRIBE", "emq:*"]])
        ears.receive()
        assert body.connection.execute("SET", "{emq}:joined", "1") == b"OK"
        assert body.connection.execute("WAIT", 1, 10_000) == 1
        give(body, name)
        assert not isinstance(end(body.connection, ENDINGS[name](), way), ErrorReply)
        heard = body.published()
        assert len(heard) == 2
        for channel, message in heard:
            assert cast("list[bytes]", ears.receive())[-2:] == [channel, message]
        body.connection.execute("DEL", "{emq}:joined")
