"""ACL enforcement for undeclared keys, which the server does not check by itself."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import cast

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.protocol import Claimed
from echomq.protocol.ack.calls import complete
from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.claim.calls import claim
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token
from echomq.protocol.scripts import load_script
from tests.contract.samples import Sample
from tests.module.helpers import NATIVE_SAMPLES, compile_c, native_command
from tests.support.case import Case
from tests.support.connection import CommandPart, RawConnection
from tests.support.features import needs
from tests.support.jobs import J1, PARENT
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer, valkey_server
from tests.support.state import HOUR, State

MINE, THEIRS = QueueKeys("a"), QueueKeys("b")
SECRET = b"a secret of b"
DATABASE = 9
USERS = {
    "whole": ["~emq:{a}:*"],
    "any": ["~emq:{*"],
    # Every key that the flat-set commands declare, but not the whole queue.
    "part": [
        *(f"~emq:{{a}}:{name}" for name in ["ring", "active", "pending", "schedule", "meta", "wake", "dead", "job:*"]),
        "~emq:{a}:",
        "~{emq}:*",
    ],
    # Keys not starting with "g". The pattern does not match the base itself, which claims declare.
    "bare": ["~emq:{a}:[^g]*", "~{emq}:*"],
    "most_keys": ["~emq:{a}:[^g]*", "~emq:{a}:", "~{emq}:*"],
}
HERE = Path(__file__).parent


def lua_command(call: Call[object], parts: list[CommandPart]) -> list[CommandPart]:
    return ["EVAL", load_script(call.transition).text, len(call.keys), *parts]


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> str:
    library = tmp_path_factory.mktemp("relay") / "relay.so"
    return compile_c(library, "-shared", HERE / "relay.c")


@pytest.fixture(scope="module")
def server(module: str, relay: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, "--loadmodule", relay) as server:
        with RawConnection(server.unix_path) as connection:
            for name, patterns in USERS.items():
                assert connection.execute("ACL", "SETUSER", name, "on", "nopass", "+@all", *patterns) == b"OK"
        yield server


def connect_as(server: RealServer, user: str) -> RawConnection:
    connection = RawConnection(server.unix_path)
    assert connection.execute("AUTH", user, "") == b"OK"
    assert connection.execute("SELECT", DATABASE) == b"OK"
    return connection


def queue_state(state: State, keys: QueueKeys) -> State:
    return {key: entry for key, entry in state.items() if key.startswith(keys.base)}


def load_both_queues(body: ModuleBody, sample: Sample) -> tuple[Call[object], Call[object], State]:
    """Load the sample into both queues, and return both calls and the resulting state."""
    (mine, my_call), (theirs, their_call) = (sample.build(Case(body, keys)) for keys in (MINE, THEIRS))
    state = {**mine.state(), **theirs.state()}
    for key, entry in state.items():
        if key.startswith(THEIRS.base) and isinstance(entry.value, dict) and b"payload" in entry.value:
            entry.value[b"payload"] = SECRET
    body.flush()
    body.load(state)
    return my_call, their_call, body.dump()


def mixed_arguments(mine: list[CommandPart], theirs: list[CommandPart]) -> Iterator[list[CommandPart]]:
    """Yield argument lists that mix the keys of the two queues."""
    positions = [index for index, (one, other) in enumerate(zip(mine, theirs, strict=True)) if one != other]
    for count in (1, 2, len(positions) - 1):
        for chosen in itertools.combinations(positions, count):
            yield [theirs[index] if index in chosen else part for index, part in enumerate(mine)]
    yield theirs


def reply_text(reply: Reply) -> str:
    return f"{reply.text}" if isinstance(reply, ErrorReply) else repr(reply)


@pytest.mark.parametrize("sample", NATIVE_SAMPLES, ids=str)
@pytest.mark.sample(18)
def test_user_cannot_reach_another_queue(server: RealServer, body: ModuleBody, sample: Sample) -> None:
    mine, theirs, before = load_both_queues(body, sample)
    tried = 0
    with connect_as(server, "whole") as connection:
        for parts in mixed_arguments([*mine.keys, *mine.args], [*theirs.keys, *theirs.args]):
            for args in ([f"EMQ.{mine.transition.name.upper()}", *parts], lua_command(mine, parts)):
                tried += 1
                reply = connection.execute(*args)
                assert SECRET.decode() not in reply_text(reply)
                after = body.dump()
                assert queue_state(after, THEIRS) == queue_state(before, THEIRS), args
                if args[0] != "EVAL":
                    assert isinstance(reply, ErrorReply), args
                    assert queue_state(after, MINE) == queue_state(before, MINE), args
                body.flush()
                body.load(before)
    assert tried >= 4


def test_samples_cover_every_command() -> None:
    names = {sample.build(Case(cast("ModuleBody", _Clock()), MINE))[1].transition.name for sample in NATIVE_SAMPLES}
    assert names == NATIVE_COMMANDS


class _Clock:
    def at_ms(self, time_ms: int) -> int:
        return time_ms


@pytest.mark.parametrize("user", ["whole", "any"])
@pytest.mark.parametrize("sample", NATIVE_SAMPLES, ids=str)
@pytest.mark.sample(18)
def test_user_with_whole_queue_access_is_allowed(
    server: RealServer, body: ModuleBody, sample: Sample, user: str
) -> None:
    call, _, before = load_both_queues(body, sample)
    with connect_as(server, user) as connection:
        reply = connection.execute(*native_command(call))
        assert not isinstance(reply, ErrorReply), reply.text
        after = queue_state(body.dump(), MINE)
        body.flush()
        body.load(before)
        reply = connection.execute(*lua_command(call, [*call.keys, *call.args]))
        assert not isinstance(reply, ErrorReply), reply.text
    assert queue_state(body.dump(), MINE).keys() == after.keys()


@pytest.mark.parametrize("user", ["part", pytest.param("most_keys", marks=needs("prefix_acl"))])
@pytest.mark.parametrize("sample", NATIVE_SAMPLES, ids=str)
def test_user_with_partial_access_gets_noperm(server: RealServer, body: ModuleBody, sample: Sample, user: str) -> None:
    call, _, before = load_both_queues(body, sample)
    with connect_as(server, user) as connection:
        reply = connection.execute(*native_command(call))
        if call.transition.name == "enqueue":
            assert not isinstance(reply, ErrorReply), "this command declares all its keys"
            return
        assert isinstance(reply, ErrorReply)
        assert reply.code == "NOPERM"
        assert body.dump() == before


def test_connector_falls_back_to_lua_with_partial_access(server: RealServer, body: ModuleBody) -> None:
    body.load(Case(body, MINE).seed().pending(J1).state())
    options = ConnectionOptions(url=f"unix://part:x@{server.unix_path}?db={DATABASE}")
    with SyncConnector(options) as client:
        verdict = client.run(claim(MINE, lease_ms=HOUR))
    assert isinstance(verdict, Claimed)
    assert verdict.job_id == J1


@pytest.mark.parametrize("by", [pytest.param("command", marks=needs("prefix_acl")), "script"])
def test_claim_requires_base_key_but_enqueue_does_not(server: RealServer, body: ModuleBody, by: str) -> None:
    with connect_as(server, "bare") as connection:
        calls: list[Call[object]] = [enqueue(MINE, J1, b"x"), claim(MINE, lease_ms=HOUR)]
        added, claimed = (
            connection.execute(
                *(native_command(call) if by == "command" else lua_command(call, [*call.keys, *call.args]))
            )
            for call in calls
        )
    assert added == 1
    assert isinstance(claimed, ErrorReply)
    assert claimed.code == "NOPERM"


def test_parent_in_another_queue_is_notified_only_through_outbox(server: RealServer, body: ModuleBody) -> None:
    """Row contents must not let a user write to another queue."""
    case, other_case = Case(body, MINE), Case(body, THEIRS)
    own = case.seed().active(J1, 1, expires=1, parent=PARENT.encode(), parent_queue=b"b")
    body.load({**own.state(), **other_case.seed().row(PARENT, state=b"awaiting_children").state()})
    before, call = body.dump(), complete(MINE, J1, Token(1), result=b"r")
    with connect_as(server, "whole") as connection:
        reply = connection.execute(*lua_command(call, [*call.keys, *call.args]))
    assert reply == 1
    after = body.dump()
    assert queue_state(after, THEIRS) == queue_state(before, THEIRS)
    assert after[MINE.flow_outbox].value == (b"b\0%b\0%b\0r" % (PARENT.encode(), J1.encode()),)


@pytest.mark.parametrize(
    ("key_names", "message"),
    [
        (["pending", "emq:{a}:active", "emq:{a}:"], "must start with"),
        (["emq:{}:pending", "emq:{}:active", "emq:{}:"], "must start with"),
        (["emq:{a}", "emq:{a}:active", "emq:{a}:"], "must start with"),
        (["", "", ""], "must start with"),
        (["emq:{}x}:pending", "emq:{}x}:active", "emq:{}x}:"], "must start with"),
        (["emq:{}}:pending", "emq:{}}:active", "emq:{}}:"], "must start with"),
        (["emq:{a}:pending", "emq:{a}", "emq:{a}:"], "same queue"),
        (["emq:{a}:pending", "emq:{a}:active", "emq:{a}"], "same queue"),
        (["emq:{a}:pending", "emq:{a}:active", ""], "same queue"),
        (["emq:{a}:pending", "emq:{a}:active", "emq:{a}:job:"], "base must be"),
    ],
)
def test_rejects_keys_without_common_queue_prefix(body: ModuleBody, key_names: list[str], message: str) -> None:
    body.load(Case(body, MINE).seed().pending(J1).state())
    before = body.dump()
    reply = body.connection.execute("EMQ.CLAIM", *key_names, "1000")
    assert isinstance(reply, ErrorReply)
    assert message in reply.text
    assert body.dump() == before


def test_queue_name_ends_at_first_brace_and_colon(server: RealServer, body: ModuleBody) -> None:
    with connect_as(server, "whole") as connection:
        inner = "emq:{a}:job:x}:"
        reply = connection.execute("EMQ.CLAIM", f"{inner}pending", f"{inner}active", inner, "1000")
        assert isinstance(reply, ErrorReply)
        assert "base must be" in reply.text


@pytest.mark.parametrize("in_script", [False, True])
def test_other_module_can_call_without_user(server: RealServer, body: ModuleBody, in_script: bool) -> None:
    body.load(Case(body, MINE).seed().pending(J1).state())
    args: list[CommandPart] = ["RELAY", *native_command(claim(MINE, lease_ms=HOUR))]
    if in_script:
        args = ["EVAL", "return redis.call(unpack(ARGV))", 0, *args]
    reply = body.connection.execute(*args)
    assert not isinstance(reply, ErrorReply), reply.text
    assert cast("list[Reply]", reply)[0] == J1.encode()
