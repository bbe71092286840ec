"""The documented ACL permissions are necessary and sufficient, and missing ones fail safely."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq.app import EchoMQ
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import NoPermissionError, ServerError
from echomq.protocol.call import Call, ErrorReply, Reply, reply_error
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.records import CancelRequested, Claimed, Completed, Token, Updated
from echomq.protocol.scripts import load_script
from echomq.protocol.transitions.attempt import update_progress
from echomq.protocol.transitions.claim import claim_many
from echomq.protocol.transitions.enqueue import ENQUEUE
from echomq.protocol.transitions.jobs import cancel
from echomq.protocol.transitions.maintenance import reap
from tests.contract.samples import SAMPLES, Sample
from tests.support.case import Case
from tests.support.connection import RawConnection
from tests.support.features import has_feature
from tests.support.jobs import J1, J2
from tests.support.lua_body import _DATABASE, LuaBody
from tests.support.servers import RealServer
from tests.support.state import HOUR

ACL_PAGE = Path(__file__).parents[2] / "docs" / "protocol" / "connections.md"
CONNECTOR_COMMANDS = {
    "eval",
    "evalsha",
    "script|load",
    "get",
    "set",
    "select",
    "client|setname",
    "client|unblock",
    "ping",
    "subscribe",
    "blpop",
}
lua_only = pytest.mark.parametrize("body", ["lua"], indirect=True)  # The model has no ACLs.
USER = "app"


def documented_acl() -> list[str]:
    """Return the arguments of the documented ACL SETUSER command, without commands that this server lacks."""
    found = re.search(r"^ACL SETUSER (.*?)^```", ACL_PAGE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    assert found is not None
    unknown = () if has_feature("field_ttl") else ("+hpttl",)
    return [rule for rule in found.group(1).split() if rule not in unknown]


def script_commands() -> set[str]:
    """Return the commands that the scripts call."""
    texts = [load_script(transition).text.decode() for transition in TRANSITIONS]
    code = "\n".join(line.split("--", 1)[0] for text in texts for line in text.splitlines())
    return {name.lower() for name in re.findall(r"\b(?:call|pcall|try_read|call_in_chunks)\(\s*'([A-Z]+)'", code)}


@pytest.fixture
def user_connection(case: Case) -> Iterator[RawConnection]:
    """A connection authenticated as a user with exactly the documented permissions."""
    assert isinstance(case.body, LuaBody)
    name, *rules = documented_acl()
    assert name == USER
    assert case.body.connection.execute("ACL", "SETUSER", USER, "reset", *rules) == b"OK"
    with RawConnection(case.body._path) as connection:
        assert connection.execute("AUTH", USER, "secret") == b"OK"
        assert connection.execute("SELECT", _DATABASE) == b"OK"
        yield connection
    case.body.connection.execute("ACL", "DELUSER", USER)


def revoke(case: Case, *rules: str) -> None:
    assert isinstance(case.body, LuaBody)
    assert case.body.connection.execute("ACL", "SETUSER", USER, *rules) == b"OK"


def send(connection: RawConnection, call: Call[object]) -> Reply:
    return connection.execute("EVAL", load_script(call.transition).text, len(call.keys), *call.keys, *call.args)


def test_documented_commands_match_those_used() -> None:
    commands = {rule[1:] for rule in documented_acl() if rule.startswith("+")}
    assert (
        commands
        == (script_commands() if has_feature("field_ttl") else script_commands() - {"hpttl"}) | CONNECTOR_COMMANDS
    )


@lua_only
@pytest.mark.parametrize("sample", SAMPLES, ids=str)
def test_documented_permissions_allow_every_transition(
    case: Case, sample: Sample, user_connection: RawConnection
) -> None:
    seed, call = sample.build(case)
    case.given(seed)
    case.body.reply(call)
    after = case.body.dump()
    case.given(seed)
    reply = send(user_connection, call)
    assert not isinstance(reply, ErrorReply), reply
    assert case.body.dump() == after


@lua_only
def test_denied_read_is_not_mistaken_for_corruption(case: Case, user_connection: RawConnection) -> None:
    seed = case.seed().pending(J1).active(J2, 1, expires=-1)
    case.given(seed)
    revoke(case, "-hmget")
    for call in (claim_many(case.keys, lease_ms=HOUR, size=5), reap(case.keys)):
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
    assert type(reply_error(ENQUEUE, "q", ErrorReply(text))) is kind


def test_application_works_with_documented_permissions(real_server: RealServer) -> None:
    admin = RawConnection(real_server.unix_path)
    assert admin.execute("ACL", "SETUSER", USER, "reset", *documented_acl()[1:]) == b"OK"
    url = f"unix://{USER}:secret@{real_server.unix_path}?db=3"
    options = ConnectionOptions(client_name="rights")
    try:
        with EchoMQ(url, connection=options) as app:
            jobs = app.jobs_sync("rights")
            job = jobs.enqueue(b"x").job_id
            with (
                SyncConnector(ConnectionOptions(url=url)) as client,
                client.subscribe("emq:{rights}:events") as subscription,
            ):
                claimed = jobs.claim(lease_ms=HOUR)
                assert isinstance(claimed, Claimed)
                assert jobs.update_progress(job, b"50%", token=claimed.token) == Updated(job)
                message = subscription.get(timeout_ms=5000)
                assert message is not None
                assert b"50%" in message.payload
            assert jobs.complete(job, claimed.token) == Completed(job)
            jobs.pause()
            jobs.obliterate()
    finally:
        admin.execute("ACL", "DELUSER", USER)
        admin.close()
