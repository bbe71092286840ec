"""Result notifications respect channel ACLs and reach replicas, as in Lua."""

from collections.abc import Callable, Iterator
from typing import cast

import pytest

from echomq.protocol import Completion, Failed, Finished, Gone
from echomq.protocol.ack.calls import bury, complete, complete_recorded
from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.records import Token
from echomq.protocol.results.calls import decode_notification
from echomq.protocol.scripts import load_script
from tests.module.helpers import RETENTION
from tests.support.case import Case
from tests.support.connection import CommandPart, RawConnection
from tests.support.jobs import J1
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer, valkey_server

KEYS, DATABASE, TOKEN = QueueKeys("a"), 9, Token(1)
FINAL_CALLS: dict[str, Callable[[], Call[object]]] = {
    "complete": lambda: complete(KEYS, J1, TOKEN, result=b"r"),
    "complete_recorded": lambda: complete_recorded(KEYS, [Completion(J1, TOKEN, b"r")], b"", RETENTION),
    "retry": lambda: bury(KEYS, J1, TOKEN, error="e"),
    "reap": lambda: reap(KEYS, max_attempts=1),
}
for_each_call = pytest.mark.parametrize(
    ("name", "mode"),
    [
        *((name, "script") for name in FINAL_CALLS),
        ("complete_recorded", "command"),
        ("complete_recorded", "transaction"),
    ],
)


@pytest.fixture(scope="module")
def primary(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, "--repl-diskless-sync-delay", "0", tcp=True) as server:
        with RawConnection(server.unix_path) as connection:
            for user, channels in {"all": ["&emq:{a}:*"], "none": [], "one": ["&emq:{a}:done:b"]}.items():
                rules = ["on", "nopass", "+@all", "~emq:{a}:*", "resetchannels", *channels]
                assert connection.execute("ACL", "SETUSER", user, *rules) == b"OK"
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


def load_watched_job(body: ModuleBody, name: str) -> None:
    body.load(Case(body, KEYS).seed().active(J1, 1, expires=-1 if name == "reap" else 1, watchers=b"a b").state())


def send(connection: RawConnection, call: Call[object], mode: str) -> Reply:
    command: list[CommandPart] = [f"EMQ.{call.transition.name.upper()}", *call.keys, *call.args]
    match mode:
        case "command":
            return connection.execute(*command)
        case "script":
            return connection.execute("EVAL", load_script(call.transition).text, len(call.keys), *call.keys, *call.args)
        case _:
            return cast("list[Reply]", connection.pipeline([["MULTI"], command, ["EXEC"]])[-1])[0]


def notification_type(message: bytes) -> type[Finished | Failed | Gone | JobId | None]:
    return type(decode_notification(message))


@for_each_call
@pytest.mark.parametrize(("user", "channels"), [("all", "ab"), ("none", ""), ("one", "b")])
def test_publishes_only_to_permitted_channels(
    primary: RealServer, body: ModuleBody, name: str, mode: str, user: str, channels: str
) -> None:
    load_watched_job(body, name)
    with RawConnection(primary.unix_path) as connection:
        assert connection.execute("AUTH", user, "") == b"OK"
        assert connection.execute("SELECT", DATABASE) == b"OK"
        assert not isinstance(send(connection, FINAL_CALLS[name](), mode), ErrorReply)
    assert J1.encode() not in cast(
        "dict[bytes, int]", body.dump()[KEYS.active].value if KEYS.active in body.dump() else {}
    )
    published = body.published()
    assert [channel for channel, _ in published] == [KEYS.done(listener) for listener in channels]
    assert {notification_type(message) for _, message in published} <= {
        Failed if name in ("retry", "reap") else Finished
    }


@pytest.mark.slow
@pytest.mark.sample(3)
@for_each_call
def test_notifications_reach_replica(primary: RealServer, body: ModuleBody, name: str, mode: str) -> None:
    with (
        valkey_server("--replicaof", f"127.0.0.1 {primary.port}") as replica,
        RawConnection(replica.unix_path) as subscriber,
    ):
        subscriber.send([["PSUBSCRIBE", "emq:*"]])
        subscriber.receive()
        assert body.connection.execute("SET", "{emq}:joined", "1") == b"OK"
        assert body.connection.execute("WAIT", 1, 10_000) == 1
        load_watched_job(body, name)
        assert not isinstance(send(body.connection, FINAL_CALLS[name](), mode), ErrorReply)
        published = body.published()
        assert len(published) == 2
        for channel, message in published:
            assert cast("list[bytes]", subscriber.receive())[-2:] == [channel, message]
        body.connection.execute("DEL", "{emq}:joined")
