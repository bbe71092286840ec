"""The permissions of each role are necessary and sufficient, and missing ones fail safely."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import echomq
from echomq._utils.errors import NoPermissionError
from echomq.app import EchoMQ
from echomq.cli.permissions import NEWER_COMMANDS, Role, role_commands
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import ServerError
from echomq.protocol import CancelRequested, Claimed, Completed
from echomq.protocol.attempt.calls import update_progress
from echomq.protocol.call import Call, ErrorReply, Reply, Transition, reply_error
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.claim.calls import take
from echomq.protocol.enqueue.calls import ENQUEUE
from echomq.protocol.jobs.calls import cancel
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.records import Token, Updated
from echomq.protocol.scripts import load_script
from tests.contract.samples import SAMPLES, Sample
from tests.support.acl import role_rules
from tests.support.case import Case
from tests.support.connection import RawConnection
from tests.support.files import find_files
from tests.support.jobs import J1, J2
from tests.support.lua_body import _DATABASE, LuaBody
from tests.support.servers import RealServer
from tests.support.state import HOUR

SOURCE = Path(echomq.__file__).parent
# The transitions that need more than the producer role.
ADMIN_TRANSITIONS = {"find_rows", "find_unlisted", "obliterate", "repair"}
WORKER_TRANSITIONS = {
    *("claim", "gclaim", "gbclaim", "gwclaim", "take"),
    *("complete", "complete_many", "complete_recorded", "retry", "reap", "greap_group", "gpause", "pause_for"),
    *("complete_reported", "finish_relay", "confirm_schedules"),
    "erase_entry",
    *("report_worker", "record_series", "record_usage", "set_control", "campaign", "lead_sweeps"),
}
# The commands that clients send directly, by the lowest role that does so.
CLIENT_COMMANDS = {
    Role.PRODUCER: {
        *("eval", "evalsha", "script|load", "get", "set", "select", "client|setname", "ping", "time"),
        *("subscribe", "unsubscribe", "publish", "pubsub|numsub", "hget", "zcard", "zscore", "del", "zrem"),
        *("info", "cluster|slots", "cluster|info", "asking", "wait", "waitaof"),
    },
    Role.WORKER: {"blpop", "lpush", "pexpire", "hgetall", "lrange", "zrange"},
    Role.ADMIN: {"acl|whoami", "cluster|nodes", "hset", "rpush", "zadd"},
}
lua_only = pytest.mark.parametrize("body", ["lua"], indirect=True)  # The in-memory server has no ACLs.
USER = "app"


def required_role(transition: Transition) -> Role:
    if transition.name in ADMIN_TRANSITIONS:
        return Role.ADMIN
    return Role.WORKER if transition.name in WORKER_TRANSITIONS else Role.PRODUCER


@pytest.fixture(scope="module")
def known_commands(real_server: RealServer) -> set[str]:
    """The ACL names of the server's commands and subcommands."""
    with RawConnection(real_server.unix_path) as connection:
        names = connection.execute("COMMAND", "LIST")
    assert isinstance(names, list)
    return {name.decode() for name in names} | set(NEWER_COMMANDS)


def script_commands(transition: Transition, known: set[str]) -> set[str]:
    """Return the commands that a script names, however it calls them."""
    code = "\n".join(line.split("--", 1)[0] for line in load_script(transition).text.decode().splitlines())
    return {name.lower() for name in re.findall(r"\(\s*'([A-Z]+)'", code)} & known


def client_commands(known: set[str]) -> set[str]:
    """Return the commands that start a tuple or an argument list in the Python source."""
    found = set()
    for path in [path for path in find_files(SOURCE, "**/*.py") if not {"testing", "embedded"} & {*path.parts}]:
        pattern = r'\(\s*b?"([A-Z]+)(?:(?:", b?"| )([A-Z-]+))?"(?!, (?:b?"HEAD|"HELLO))'
        for name, subcommand in re.findall(pattern, path.read_text(encoding="utf-8")):
            found.add(full if (full := f"{name}|{subcommand}".lower()) in known else name.lower())
    return found & known


@contextmanager
def connect_as(case: Case, role: Role) -> Iterator[RawConnection]:
    """Connect as a user that has this role for the case's queue."""
    assert isinstance(case.body, LuaBody)
    rules = role_rules(role, queues=[case.keys.queue])
    assert case.body.connection.execute("ACL", "SETUSER", USER, "reset", *rules) == b"OK"
    with RawConnection(case.body._path) as connection:
        assert connection.execute("AUTH", USER, "secret") == b"OK"
        assert connection.execute("SELECT", _DATABASE) == b"OK"
        yield connection
    case.body.connection.execute("ACL", "DELUSER", USER)


@pytest.fixture
def user_connection(case: Case) -> Iterator[RawConnection]:
    with connect_as(case, Role.WORKER) as connection:
        yield connection


def revoke(case: Case, *rules: str) -> None:
    assert isinstance(case.body, LuaBody)
    assert case.body.connection.execute("ACL", "SETUSER", USER, *rules) == b"OK"


def send(connection: RawConnection, call: Call[object]) -> Reply:
    return connection.execute("EVAL", load_script(call.transition).text, len(call.keys), *call.keys, *call.args)


def test_roles_have_exactly_the_commands_that_they_use(known_commands: set[str]) -> None:
    used: set[str] = set()
    for role in Role:
        used |= CLIENT_COMMANDS[role]
        for transition in TRANSITIONS:
            used |= script_commands(transition, known_commands) if required_role(transition) is role else set()
        assert set(role_commands(role)) == used, role


def test_every_command_in_the_client_source_belongs_to_a_role(known_commands: set[str]) -> None:
    unrestricted = {"auth", "hello"}
    # Clients check their permissions before they use CONFIG, and sentinels have a user of their own.
    excluded = {"config", "config|get", "sentinel"}
    found = client_commands(known_commands)
    assert found >= {"blpop", "script|load", "pubsub|numsub", "acl|whoami"}
    assert found - unrestricted - excluded <= set().union(*CLIENT_COMMANDS.values())


@lua_only
@pytest.mark.parametrize("sample", SAMPLES, ids=str)
@pytest.mark.slow
def test_role_allows_its_transitions(case: Case, sample: Sample) -> None:
    seed, call = sample.build(case)
    case.given(seed)
    case.body.reply(call)
    after = case.body.dump()
    case.given(seed)
    with connect_as(case, required_role(call.transition)) as connection:
        reply = send(connection, call)
    assert not isinstance(reply, ErrorReply), reply
    assert case.body.dump() == after


@lua_only
@pytest.mark.parametrize(
    "sample", [sample for sample in SAMPLES if sample.name.split()[0] in WORKER_TRANSITIONS], ids=str
)
def test_worker_transition_is_never_half_applied_for_a_producer(case: Case, sample: Sample) -> None:
    seed, call = sample.build(case)
    case.given(seed)
    with connect_as(case, Role.PRODUCER) as connection:
        reply = send(connection, call)
    if isinstance(reply, ErrorReply):
        assert reply.code == "NOPERM"
        case.assert_state(seed)


@lua_only
def test_denied_read_is_not_mistaken_for_corruption(case: Case, user_connection: RawConnection) -> None:
    seed = case.seed().pending(J1).active(J2, 1, expires=-1)
    case.given(seed)
    revoke(case, "-hmget")
    for call in (take(case.keys, lease_ms=HOUR, size=5), reap(case.keys)):
        reply = send(user_connection, call)
        assert isinstance(reply, ErrorReply)
        assert isinstance(reply_error(call.transition, "q", reply), NoPermissionError)
        case.assert_state(seed)


@lua_only
@pytest.mark.parametrize("rules", [("-publish",), ("resetchannels",)], ids=str)
def test_progress_is_stored_when_publish_is_denied(
    case: Case, user_connection: RawConnection, rules: tuple[str, ...]
) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    revoke(case, *rules)
    case.body.subscribe()
    call = update_progress(case.keys, J1, b"50%", token=Token(1))
    assert call.decode(send(user_connection, call)) == Updated(J1)
    case.assert_state(case.seed().active(J1, 1, expires=1, progress=b"50%"))
    assert case.body.published() == []


@lua_only
@pytest.mark.parametrize("rules", [("-publish",), ("resetchannels",)], ids=str)
def test_cancellation_request_is_stored_when_publish_is_denied(
    case: Case, user_connection: RawConnection, rules: tuple[str, ...]
) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    revoke(case, *rules)
    case.body.subscribe()
    call = cancel(case.keys, J1, reason="r")
    assert call.decode(send(user_connection, call)) == CancelRequested(J1)
    case.assert_state(case.seed().active(J1, 1, expires=1, cancel=b"r"))
    assert case.body.published() == []


@lua_only
@pytest.mark.parametrize("rules", [("-publish",), ("resetchannels",)], ids=str)
@pytest.mark.parametrize("sample", [sample for sample in SAMPLES if sample.name.endswith(" watched")], ids=str)
def test_job_finishes_when_publish_is_denied(
    case: Case, user_connection: RawConnection, sample: Sample, rules: tuple[str, ...]
) -> None:
    seed, call = sample.build(case)
    case.given(seed)
    case.body.subscribe()
    case.body.reply(call)
    after = case.body.dump()
    assert case.body.published()
    case.given(seed)
    revoke(case, *rules)
    assert not isinstance(send(user_connection, call), ErrorReply)
    assert case.body.dump() == after
    assert case.body.published() == []


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("NOPERM User u has no permissions to run the 'evalsha' command", NoPermissionError),
        (
            "ERR ACL failure in script: User u has no permissions to run the 'hset' command script: on @x:1.",
            NoPermissionError,
        ),
        ("ERR The user executing the script can't run this command or subcommand script: f_0", NoPermissionError),
        ("ERR no ACL failure in script", ServerError),
    ],
)
def test_acl_errors_are_recognized_inside_and_outside_scripts(text: str, kind: type[ServerError]) -> None:
    error = reply_error(ENQUEUE, "q", ErrorReply(text))
    assert type(error) is kind
    assert error.code == ("NOPERM" if kind is NoPermissionError else "ERR")


def test_application_works_with_admin_role(real_server: RealServer) -> None:
    admin = RawConnection(real_server.unix_path)
    assert admin.execute("ACL", "SETUSER", USER, "reset", *role_rules()) == b"OK"
    url = f"unix://{USER}:secret@{real_server.unix_path}?db=3"
    options = ConnectionOptions(client_name="rights")
    try:
        with EchoMQ(url, connection=options) as app:
            jobs = app.jobs("rights")
            job = jobs.enqueue(b"x").job_id
            with (
                SyncConnector(ConnectionOptions(url=url)) as client,
                client.subscribe("emq:{rights}:events") as subscription,
            ):
                claimed = jobs.consumer.claim(lease_ms=HOUR)
                assert isinstance(claimed, Claimed)
                assert jobs.consumer.update_progress(job, b"50%", token=claimed.token) == Updated(job)
                message = subscription.get(timeout_ms=5000)
                assert message is not None
                assert b"50%" in message.payload
            assert jobs.consumer.complete(job, claimed.token) == Completed(job)
            jobs.pause()
            jobs.obliterate()
    finally:
        admin.execute("ACL", "DELUSER", USER)
        admin.close()
