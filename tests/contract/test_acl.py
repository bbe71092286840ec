"""The rights of docs/wire.md: what a user needs for every transition, no more and no less, and what a lack does."""

import re
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path

import pytest

from echomq.app import EchoMQ
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import NoPermissionError, ServerError
from echomq.protocol.call import Call, ErrorReply, Reply, reply_error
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

WIRE = Path(__file__).parents[2] / "docs" / "wire.md"
FOLDER = files("echomq.protocol.transitions")
OF_THE_LINK = {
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
lua_only = pytest.mark.parametrize("body", ["lua"], indirect=True)  # only a server has users
USER = "app"


def documented_acl() -> list[str]:
    """Return the words of the documented line, from the name of the user on, as far as the server knows them."""
    found = re.search(r"^ACL SETUSER (.*?)^```", WIRE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    assert found is not None
    unknown = () if has_feature("field_ttl") else ("+hpttl",)
    return [word for word in found.group(1).split() if word not in unknown]


def called() -> set[str]:
    """Return the commands that the scripts call."""
    paths = [FOLDER, FOLDER / "shared"]
    texts = [
        entry.read_text(encoding="utf-8") for path in paths for entry in path.iterdir() if entry.name[-4:] == ".lua"
    ]
    code = "\n".join(line.split("--", 1)[0] for text in texts for line in text.splitlines())
    return {word.lower() for word in re.findall(r"\b(?:call|pcall|probe|in_chunks)\(\s*'([A-Z]+)'", code)}


@pytest.fixture
def allowed(case: Case) -> Iterator[RawConnection]:
    """A line of a user with exactly the documented rights."""
    assert isinstance(case.body, LuaBody)
    name, *words = documented_acl()
    assert name == USER
    assert case.body.connection.execute("ACL", "SETUSER", USER, "reset", *words) == b"OK"
    with RawConnection(case.body._path) as wire:
        assert wire.execute("AUTH", USER, "secret") == b"OK"
        assert wire.execute("SELECT", _DATABASE) == b"OK"
        yield wire
    case.body.connection.execute("ACL", "DELUSER", USER)


def less(case: Case, *words: str) -> None:
    """Take rights from the user."""
    assert isinstance(case.body, LuaBody)
    assert case.body.connection.execute("ACL", "SETUSER", USER, *words) == b"OK"


def send(wire: RawConnection, call: Call[object]) -> Reply:
    return wire.execute("EVAL", load_script(call.transition).text, len(call.keys), *call.keys, *call.args)


def test_the_documented_commands_are_those_that_are_sent_and_called() -> None:
    commands = {word[1:] for word in documented_acl() if word.startswith("+")}
    assert commands == (called() if has_feature("field_ttl") else called() - {"hpttl"}) | OF_THE_LINK


@lua_only
@pytest.mark.parametrize("sample", SAMPLES, ids=str)
def test_a_user_with_the_documented_rights_may_run_every_transition(
    case: Case, sample: Sample, allowed: RawConnection
) -> None:
    seed, call = sample.build(case)
    case.given(seed)
    case.body.reply(call)
    after = case.body.dump()
    case.given(seed)
    reply = send(allowed, call)
    assert not isinstance(reply, ErrorReply), reply
    assert case.body.dump() == after


@lua_only
def test_a_user_who_may_not_read_rows_takes_no_job_for_a_damaged_one(case: Case, allowed: RawConnection) -> None:
    seed = case.seed().pending(J1).active(J2, 1, expires=-1)
    case.given(seed)
    less(case, "-hmget")
    for call in (claim_many(case.keys, lease_ms=HOUR, size=5), reap(case.keys)):
        reply = send(allowed, call)
        assert isinstance(reply, ErrorReply)
        assert isinstance(reply_error(call.transition, "q", reply), NoPermissionError)
        case.assert_state(seed)


@lua_only
@pytest.mark.parametrize("words", [("-publish",), ("resetchannels",)], ids=str)
def test_progress_that_may_not_be_published_is_written_all_the_same(
    case: Case, allowed: RawConnection, words: tuple[str, ...]
) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    less(case, *words)
    case.body.subscribe()
    call = update_progress(case.keys, J1, b"50%", token=Token(1))
    assert call.decode(send(allowed, call)) == Updated(J1)
    case.assert_state(case.seed().active(J1, 1, expires=1, progress=b"50%"))
    assert case.body.published() == []


@lua_only
@pytest.mark.parametrize("words", [("-publish",), ("resetchannels",)], ids=str)
def test_a_wish_that_may_not_be_published_stands_in_the_row_all_the_same(
    case: Case, allowed: RawConnection, words: tuple[str, ...]
) -> None:
    case.given(case.seed().active(J1, 1, expires=1))
    less(case, *words)
    case.body.subscribe()
    call = cancel(case.keys, J1, reason="r")
    assert call.decode(send(allowed, call)) == CancelRequested(J1)
    case.assert_state(case.seed().active(J1, 1, expires=1, cancel=b"r"))
    assert case.body.published() == []


@lua_only
@pytest.mark.parametrize("words", [("-publish",), ("resetchannels",)], ids=str)
@pytest.mark.parametrize("sample", [sample for sample in SAMPLES if sample.name.endswith(" watched")], ids=str)
def test_an_end_that_may_not_be_published_is_one_all_the_same(
    case: Case, allowed: RawConnection, sample: Sample, words: tuple[str, ...]
) -> None:
    seed, call = sample.build(case)
    case.given(seed)
    case.body.subscribe()
    case.body.reply(call)
    after = case.body.dump()
    assert case.body.published()
    case.given(seed)
    less(case, *words)
    assert not isinstance(send(allowed, call), ErrorReply)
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
def test_what_a_user_may_not_do_is_told_as_such_outside_and_inside_a_script(text: str, kind: type[ServerError]) -> None:
    assert type(reply_error(ENQUEUE, "q", ErrorReply(text))) is kind


def test_an_application_lives_with_the_documented_rights(real_server: RealServer) -> None:
    admin = RawConnection(real_server.unix_path)
    assert admin.execute("ACL", "SETUSER", USER, "reset", *documented_acl()[1:]) == b"OK"
    url = f"unix://{USER}:secret@{real_server.unix_path}?db=3"
    options = ConnectionOptions(client_name="rights")
    try:
        with EchoMQ(url, connection=options) as app:
            jobs = app.jobs_sync("rights")
            job = jobs.enqueue(b"x").job_id
            with SyncConnector(ConnectionOptions(url=url)) as client, client.subscribe("emq:{rights}:events") as heard:
                claimed = jobs.claim(lease_ms=HOUR)
                assert isinstance(claimed, Claimed)
                assert jobs.update_progress(job, b"50%", token=claimed.token) == Updated(job)
                message = heard.get(timeout_ms=5000)
                assert message is not None
                assert b"50%" in message.payload
            assert jobs.complete(job, claimed.token) == Completed(job)
            jobs.pause()
            jobs.obliterate()
    finally:
        admin.execute("ACL", "DELUSER", USER)
        admin.close()
