"""The module is taken out and put back by the lines of docs/module.md, also where users have its commands by name.

A server refuses to unload a module whose commands a user's rights name; an old one unloads it, and falls over the name
when it lists the rights. So the page has a line that gives the rights anew, and these tests send it as it stands.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.protocol.call import ErrorReply
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Claimed, Completed
from echomq.protocol.transitions.ack import complete
from echomq.protocol.transitions.claim import claim
from echomq.protocol.transitions.enqueue import enqueue
from tests.contract.test_acl import documented_acl as documented
from tests.docs.pages import page
from tests.support.blocking_take import TakeRequest, wait_for_blocked
from tests.support.connection import RawConnection
from tests.support.features import has_feature
from tests.support.jobs import J1
from tests.support.servers import RealServer, valkey_server
from tests.support.unloading import assert_server_survives, unload

PAGE, WIRE = page("docs/module.md"), page("docs/protocol/connections.md")
KEYS = QueueKeys("out")


def line(name: str) -> list[str]:
    """Return the line of rights under a name, without the word that the page says to leave out on some servers."""
    found = re.search(rf"<!-- {name}: [^>]*-->\n```\n(ACL SETUSER app [^\n]*)\n```\n", PAGE)
    assert found is not None
    return [word for word in found[1].split() if has_feature("field_ttl") or word != "+hpttl"]


@pytest.fixture
def config(module: str, tmp_path: Path) -> Path:
    """The settings of a server that has the module."""
    config = tmp_path / "valkey.conf"
    config.write_text(f"loadmodule {module}\nenable-module-command local\n", encoding="utf-8")
    return config


@pytest.fixture
def server(config: Path) -> Iterator[RealServer]:
    with valkey_server(config=config) as server:
        yield server


@pytest.fixture
def admin(server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(server.unix_path) as wire:
        assert wire.execute("ACL", "SETUSER", "app", *documented()[1:]) == b"OK"
        assert wire.execute(*line("rights")) == b"OK"
        yield wire


def settings(config: Path) -> list[str]:
    """Return the lines of the settings that are about the module."""
    return [each for each in config.read_text(encoding="utf-8").splitlines() if "emq.so" in each or "echomq." in each]


def live(server: RealServer, admin: RawConnection) -> set[str]:
    """Have the user of the page run a job. Returns the commands of the module that were called for it."""
    admin.execute("CONFIG", "RESETSTAT")
    with SyncConnector(ConnectionOptions(url=f"unix://app:secret@{server.unix_path}")) as client:
        client.run(enqueue(KEYS, J1, b"x"))
        claimed = client.run(claim(KEYS, lease_ms=10_000))
        assert isinstance(claimed, Claimed)
        assert client.run(complete(KEYS, J1, claimed.token)) == Completed(J1)
    stats = admin.execute("INFO", "commandstats")
    assert isinstance(stats, bytes)
    return set(re.findall(r"cmdstat_EMQ\.(\w+):calls=[1-9]", stats.decode()))


def listed(admin: RawConnection) -> str:
    rules = admin.execute("ACL", "LIST")
    assert isinstance(rules, list)
    return "\n".join(rule.decode().lower() for rule in rules if isinstance(rule, bytes))


def test_each_line_of_rights_in_the_pages_can_be_pasted() -> None:
    blocks = re.findall(r"^```[\w-]*\n(.*?)^```", PAGE + WIRE, re.DOTALL | re.MULTILINE)
    lines = [block for block in blocks if "ACL SETUSER" in block]
    assert [block.count("\n") for block in lines] == [1, 1, 1]


def test_the_module_is_taken_out_and_put_back_by_the_lines_of_the_page(
    server: RealServer, admin: RawConnection, module: str
) -> None:
    assert live(server, admin) == {"ENQUEUE", "CLAIM", "COMPLETE"}
    assert admin.execute(*line("without")) == b"OK"
    assert live(server, admin) == set()
    assert admin.execute("CONFIG", "SET", "echomq.blocking", "no") == b"OK"
    assert unload(admin) == b"OK"
    assert_server_survives(admin)
    assert "emq." not in listed(admin)
    assert admin.execute("CONFIG", "REWRITE") == b"OK"
    assert live(server, admin) == set()

    assert admin.execute("MODULE", "LOAD", module) == b"OK"
    assert admin.execute("CONFIG", "GET", "echomq.blocking") == [b"echomq.blocking", b"yes"]
    assert admin.execute(*line("rights")) == b"OK"
    assert live(server, admin) == {"ENQUEUE", "CLAIM", "COMPLETE"}


def test_without_the_line_a_server_does_not_unload_it(admin: RawConnection) -> None:
    """On Redis 7.0 it does, and crashes later, which nobody needs to see again."""
    if not has_feature("module_categories"):
        pytest.skip("this server unloads a module whose commands the rights of a user name")
    sentence = "one or more ACL users reference commands from this module"
    assert f"`{sentence}`" in PAGE
    assert admin.execute("ACL", "SETUSER", "app", *(f"-emq.{name}" for name in NATIVE_COMMANDS)) == b"OK"
    reply = admin.execute("MODULE", "UNLOAD", "echomq")
    assert isinstance(reply, ErrorReply)
    assert sentence in reply.text


@pytest.mark.parametrize(
    ("given", "anew"),
    [(["+@all", "-emq.claim"], ["allcommands"]), (["(+emq.claim ~*)"], ["clearselectors", *line("without")[3:]])],
    ids=["denied", "in brackets"],
)
def test_a_name_in_another_kind_of_rule_goes_too(admin: RawConnection, given: list[str], anew: list[str]) -> None:
    assert f"`{anew[0]}`" in PAGE
    assert admin.execute("ACL", "SETUSER", "app", *given) == b"OK"
    assert admin.execute("ACL", "SETUSER", "app", *anew) == b"OK"
    assert unload(admin) == b"OK"
    assert_server_survives(admin)
    assert "emq." not in listed(admin)


def test_rights_are_kept_over_a_restart_with_the_module(server: RealServer, admin: RawConnection, config: Path) -> None:
    assert admin.execute("CONFIG", "REWRITE") == b"OK"
    assert "+emq.take" in config.read_text(encoding="utf-8").lower()
    server.restart()
    with RawConnection(server.unix_path) as again:
        assert live(server, again) == {"ENQUEUE", "CLAIM", "COMPLETE"}


# ---- settings --------------------------------------------------------------------------------------------------------


def test_the_settings_of_a_module_that_is_not_loaded_keep_a_server_from_starting(
    server: RealServer, config: Path
) -> None:
    with RawConnection(server.unix_path) as wire:
        assert wire.execute("CONFIG", "SET", "echomq.blocking", "no") == b"OK"
        assert wire.execute("CONFIG", "REWRITE") == b"OK"
    found = settings(config)
    assert [each.split()[0] for each in found] == ["loadmodule", "echomq.blocking"]
    text = config.read_text(encoding="utf-8")
    config.write_text(text.replace(f"{found[0]}\n", ""), encoding="utf-8")
    sentence = "Module Configuration detected without loadmodule directive"
    assert sentence in PAGE
    with pytest.raises(RuntimeError, match=sentence), valkey_server(config=config):
        pass
    config.write_text(text.replace(f"{found[0]}\n", "").replace(f"{found[1]}\n", ""), encoding="utf-8")
    with valkey_server(config=config):
        pass


def test_settings_that_are_written_after_the_unload_let_a_server_start_without_it(
    server: RealServer, config: Path
) -> None:
    with RawConnection(server.unix_path) as wire:
        for words in ("CONFIG SET echomq.blocking no", "CONFIG REWRITE"):
            assert wire.execute(*words.split()) == b"OK"
        assert unload(wire) == b"OK"
        assert wire.execute("CONFIG", "REWRITE") == b"OK"
    assert [each for each in settings(config) if not each.startswith("#")] == []
    with valkey_server(config=config):
        pass


# ---- the log ---------------------------------------------------------------------------------------------------------

OTHERS = ("waits", "is connected", "has rights")


@pytest.mark.parametrize("other_one", OTHERS)
def test_the_log_says_what_the_page_says(server: RealServer, other_one: str) -> None:
    """A line that this server does not write stands in the page as one of others."""
    sentences = re.findall(r"^- `(.*?)` at a (?:load|shutdown)", PAGE, re.MULTILINE)
    assert len(sentences) == 1 + len(OTHERS)
    waits = other_one == "waits"
    with RawConnection(server.unix_path) as other, RawConnection(server.unix_path) as admin:
        other.send([TakeRequest(block_ms=60_000).command(KEYS) if waits else ("PING",)])
        wait_for_blocked(admin, 1 if waits else 0)
        if other_one == "has rights":
            assert admin.execute("ACL", "SETUSER", "named", "+emq.claim") == b"OK"
        server.stop()
    log = (server.directory / "server.log").read_text(encoding="utf-8")
    told = [re.search(re.escape(sentence).replace("…", ".*"), log) is not None for sentence in sentences]
    ends = has_feature("prefix_rights")
    assert told == [has_feature("module_categories"), *(ends and each == other_one for each in OTHERS)]
    assert re.search("ready to exit, bye bye", log)
