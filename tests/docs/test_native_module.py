"""The page docs/module.md: its lines are run, its list is the module's own, and what it promises is shown."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq import Context, EchoMQ, Worker
from echomq.cli.doctor.module_checks import SCRIPT_COST
from echomq.connector.dispatch import NATIVE_COMMANDS, DispatcherFactory, LuaDispatcher, ModuleDispatcher
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.embedded.binaries import module_path
from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Claimed, Completed
from echomq.protocol.scripts import load_script
from echomq.protocol.transitions.ack import complete
from echomq.protocol.transitions.claim import CLAIM, claim
from echomq.protocol.transitions.enqueue import enqueue
from tests.contract.test_acl import documented_acl as documented
from tests.docs.pages import ROOT, environment, page
from tests.support.connection import RawConnection
from tests.support.jobs import J1
from tests.support.module_body import documented_usage
from tests.support.servers import RealServer, built_module, valkey_server
from tests.support.unloading import assert_server_survives
from tests.support.workers import eventually, fast_options, running_worker
from tools import module_page

PAGE = page("docs/module.md")
SO = "/usr/lib/valkey/emq.so"

pytestmark = pytest.mark.skipif(built_module() is None, reason="no C compiler, so there is no module")


def module() -> str:
    path = built_module()
    assert path is not None
    return path


def blocks(language: str, section: str) -> list[str]:
    """Return the blocks of one language in a section."""
    text = PAGE.partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    assert text, section
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def fits(text: str, promised: str) -> bool:
    """Tell whether a text is what the page promises; `…` is any text."""
    return re.fullmatch(re.escape(promised).replace("…", ".*"), text) is not None


def play(wire: RawConnection, block: str) -> None:
    """Send what stands behind each `> ` and hold the reply to what stands below; `…` is any text."""
    for command, promised in re.findall(r"^> (.*)\n((?:(?!> ).*\n)*)", block, re.MULTILINE):
        said = shown(wire.execute(*command.replace(SO, module()).split())).splitlines()
        for line in promised.splitlines():
            assert any(fits(each, line) for each in said), (command, line, said)


def shown(reply: Reply) -> str:
    """Return a reply as valkey-cli shows it."""
    match reply:
        case bytes():
            return reply.decode()
        case int():
            return f"(integer) {reply}"
        case list():
            return "\n".join(f"{place}) {shown(each)}" for place, each in enumerate(reply, 1))
    return f"(error) {reply}"


def run(line: str, home: Path, url: str | None = None) -> "subprocess.CompletedProcess[str]":
    """Run a line of the page as a shell does."""
    words = line.replace("echomq ", f"{sys.executable} -W error -m echomq ", 1).split()
    environ = environment(home) | ({} if url is None else {"ECHOMQ_URL": url})
    return subprocess.run(words, cwd=ROOT, env=environ, capture_output=True, text=True, timeout=60, check=False)


def conf(directory: Path) -> Path:
    """Write the lines for valkey.conf to a file."""
    (lines,) = blocks("conf", "Load it")
    path = directory / "emq.conf"
    path.write_text(lines.replace(SO, module()), encoding="utf-8")
    return path


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RealServer]:
    """A server with the lines of the page in its settings."""
    with valkey_server("--include", str(conf(tmp_path)), persistent=True) as server:
        yield server


@pytest.fixture
def wire(server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(server.unix_path) as wire:
        yield wire


def served_calls(wire: RawConnection) -> list[str]:
    stats = wire.execute("INFO", "commandstats")
    assert isinstance(stats, bytes)
    return re.findall(r"cmdstat_EMQ\.(\w+):calls=", stats.decode(), re.IGNORECASE)


# ---- what is written by a tool ---------------------------------------------------------------------------------------


def test_the_list_and_the_line_of_rights_are_those_of_the_module() -> None:
    assert module_page.with_commands(PAGE) == PAGE


def test_the_list_has_exactly_the_commands_there_are() -> None:
    commands = module_page.commands_of((ROOT / "module" / "src" / "module.c").read_text(encoding="utf-8"))

    assert {name.removeprefix("EMQ.").lower() for name in commands} == NATIVE_COMMANDS
    assert len(NATIVE_COMMANDS) == 18
    assert "**Eighteen steps**" in PAGE


def test_the_server_tells_the_keys_and_arguments_of_the_list(wire: RawConnection) -> None:
    for usage in re.findall(r"^\| `(EMQ\..*?)` \|", PAGE, re.MULTILINE):
        name, _, words = usage.partition(" ")
        assert documented_usage(wire, name) == words


def figures(name: str) -> list[tuple[str, list[float]]]:
    """Return the rows of a table of figures: the first cell, and the numbers."""
    found = re.search(rf"<!-- {name}: .*?-->\n(.*?)<!-- end -->", PAGE, re.DOTALL)
    assert found is not None
    rows = [[cell.strip() for cell in row.strip("|").split("|")] for row in found[1].strip().splitlines()[2:]]
    return [(first, [float(cell) for cell in cells]) for first, *cells in rows]


def test_each_step_of_the_page_has_its_figures_and_the_doctor_says_the_same() -> None:
    found = figures("steps")

    assert [(name, size) for name, (size, *_) in found] == list(module_page.SHOWN)
    assert all(times == pytest.approx(script / module, abs=0.3) for _, (_, script, module, times) in found)
    assert SCRIPT_COST == "two to seven times as much of its time"
    assert all(1.5 <= times < 7.5 for _, (_, _, _, times) in found)


def test_the_figures_name_the_four_servers_and_what_made_them() -> None:
    assert [name for name, _ in figures("lives")] == ["flat", "100 lanes", "append-only file", "one replica"]
    assert len(figures("waits")) == 2
    for command in ("bench/transitions.py", "bench/waking.py", "tools/module_page.py --figures"):
        assert f"python {command}" in PAGE
        assert (ROOT / command.split()[0]).is_file()


def test_the_tool_reads_what_the_bench_prints() -> None:
    printed = """
µs a job: flat                    script   module   ratio   all told   script   module
enqueue         1 a call            4.39     1.70    0.39                5.52     2.55
take            100 a call          3.51     1.66    0.47                3.70     1.83

µs a job: 100 lanes               script   module   ratio   all told   script   module
take            100 a call         10.69     3.86    0.36               10.94     4.09
"""
    assert module_page.costs_of(printed) == {
        "flat": {("enqueue", 1): (4.39, 1.7, 5.52, 2.55), ("take", 100): (3.51, 1.66, 3.7, 1.83)},
        "100 lanes": {("take", 100): (10.69, 3.86, 10.94, 4.09)},
    }


# ---- what is run -----------------------------------------------------------------------------------------------------


def test_the_path_is_told_and_the_module_is_built_by_hand(tmp_path: Path) -> None:
    asked, built = blocks("shell", "Get it")
    done = run(asked.splitlines()[0].removeprefix("$ "), tmp_path)

    if module_path() is None:
        assert done.returncode == 3
    else:
        assert (done.returncode, done.stdout) == (0, f"{module_path()}\n")
    command, said = built.splitlines()
    assert command == "$ make -s -C module"
    assert (ROOT / "module" / "emq.so").is_file(), "make ran for the tests"
    done = run(command.removeprefix("$ "), tmp_path)
    assert done.returncode == 0
    assert fits(done.stdout, f"{said}\n")
    assert done.stdout.removeprefix("the module is ").rstrip() == str(ROOT / "module" / "emq.so")


@pytest.mark.parametrize(("strict", "code"), [("", 0), ("1", 2)])
def test_what_a_compiler_warns_of_is_an_error_only_for_who_asks_for_it(tmp_path: Path, strict: str, code: int) -> None:
    shutil.copy(ROOT / "module" / "Makefile", tmp_path)
    (tmp_path / "odd.c").write_text("int odd(int unused) { return 1; }\n", encoding="utf-8")
    plain = {name: text for name, text in os.environ.items() if name != "WERROR"}

    done = subprocess.run(
        ["make", "-C", str(tmp_path)], env={**plain, "WERROR": strict}, capture_output=True, text=True, check=False
    )
    assert done.returncode == code
    assert "warning" in done.stderr or "error" in done.stderr


def test_the_lines_of_the_settings_load_it(wire: RawConnection) -> None:
    modules = wire.execute("MODULE", "LIST")
    assert isinstance(modules, list)
    assert b"echomq" in [name for told in modules for name in told]


def test_it_is_loaded_at_once_and_seen_by_who_connects_afterwards(keys: QueueKeys) -> None:
    with valkey_server("--enable-module-command", "local") as server, RawConnection(server.unix_path) as wire:
        with SyncConnector(ConnectionOptions(url=server.url)) as before:
            before.command("PING")
            load, _ = blocks("valkey-cli", "Load it")
            play(wire, load)
            before.run(enqueue(keys, J1, b"x"))
            assert served_calls(wire) == []
        with SyncConnector(ConnectionOptions(url=server.url)) as after:
            after.run(enqueue(keys, J1, b"x"))
        assert served_calls(wire) == ["ENQUEUE"]


async def test_those_who_are_cut_off_go_on_by_the_module(keys: QueueKeys) -> None:
    """And so does a worker that waited by the list."""
    load, kill = blocks("valkey-cli", "Load it")
    ran: asyncio.Queue[bytes | None] = asyncio.Queue()

    async def note(run: Context) -> None:
        ran.put_nowait(run.payload)

    with valkey_server("--enable-module-command", "local") as server, RawConnection(server.unix_path) as wire:
        async with EchoMQ(server.url) as app, running_worker(Worker.raw(app, keys.queue, note, options=fast_options())):
            jobs = app.jobs(keys.queue)
            await jobs.enqueue(b"by scripts")
            assert await ran.get() == b"by scripts"
            play(wire, load)
            assert kill == "> CLIENT KILL TYPE normal\n"
            assert wire.execute(*kill.removeprefix("> ").split())
            await jobs.enqueue(b"by the module")
            assert await ran.get() == b"by the module"
            await eventually(lambda: is_served(wire, {"ENQUEUE", "TAKE"}))


async def is_served(wire: RawConnection, commands: set[str]) -> bool:
    return commands <= set(served_calls(wire))


def test_a_job_is_claimed_by_hand_with_the_line_of_the_page(server: RealServer, wire: RawConnection) -> None:
    (block,) = blocks("shell", "The commands")
    line, *promised = block.splitlines()
    with SyncConnector(ConnectionOptions(url=server.url)) as client:
        client.run(enqueue(QueueKeys("mail"), J1, b"to everybody"))

    reply = wire.execute(*line.removeprefix("$ valkey-cli ").split())
    assert isinstance(reply, list)
    parts = [f'"{part.decode()}"' if isinstance(part, bytes) else f"(integer) {part}" for part in reply]
    shown = [f"{number}) {part}" for number, part in enumerate(parts, 1)]
    assert [fits(*pair) for pair in zip(shown, promised, strict=True)] == [True] * 3


def test_it_is_seen_that_the_module_is_used(
    server: RealServer, wire: RawConnection, keys: QueueKeys, tmp_path: Path
) -> None:
    with SyncConnector(ConnectionOptions(url=server.url)) as client:
        client.run(enqueue(keys, J1, b"x"))
    (counted,) = blocks("valkey-cli", "See that it is used")
    play(wire, counted)

    (block,) = blocks("shell", "See that it is used")
    command, *promised = block.splitlines()
    said = run(command.removeprefix("$ "), tmp_path, server.url).stdout.splitlines()
    assert promised
    assert [line for line in promised if " ".join(line.split()) not in [" ".join(each.split()) for each in said]] == []


def test_the_line_of_rights_lets_a_user_use_all_commands(
    server: RealServer, wire: RawConnection, keys: QueueKeys
) -> None:
    (line,) = blocks("", "Rights")
    words = line.split()
    assert wire.execute("ACL", "SETUSER", "app", "reset", *documented()[1:]) == b"OK"
    with SyncConnector(ConnectionOptions(url=f"unix://app:secret@{server.unix_path}")) as client:
        client.run(enqueue(keys, J1, b"x"))
    assert set(served_calls(wire)) <= {"ENQUEUE"}
    wire.execute("CONFIG", "RESETSTAT")

    assert wire.execute(*words) == b"OK"
    with EchoMQ(f"unix://app:secret@{server.unix_path}") as app:
        jobs = app.jobs_sync(keys.queue)
        claimed = jobs.claim(lease_ms=10_000)
        assert isinstance(claimed, Claimed)
        assert jobs.complete(claimed.job_id, claimed.token) == Completed(claimed.job_id)
    assert sorted(served_calls(wire)) == ["CLAIM", "COMPLETE"]


def test_a_server_without_the_module_does_not_start_with_its_commands_in_an_access_list(tmp_path: Path) -> None:
    lists = tmp_path / "users.acl"
    lists.write_text("user default on nopass ~* &* +@all\nuser app on nopass ~emq:{* +emq.claim\n", encoding="utf-8")

    with valkey_server("--aclfile", str(lists), "--loadmodule", module()):
        pass
    with pytest.raises(RuntimeError, match="ACL"), valkey_server("--aclfile", str(lists)):
        pass


async def test_a_worker_goes_on_while_the_module_is_taken_out_and_put_back(
    server: RealServer, wire: RawConnection, keys: QueueKeys
) -> None:
    ran: asyncio.Queue[bytes | None] = asyncio.Queue()

    async def note(run: Context) -> None:
        ran.put_nowait(run.payload)

    off, unload = blocks("valkey-cli", "Take it out")
    (load,) = blocks("valkey-cli", "Upgrade it")
    async with EchoMQ(server.url) as app, running_worker(Worker.raw(app, keys.queue, note, options=fast_options())):
        jobs = app.jobs(keys.queue)
        await jobs.enqueue(b"by the module")
        assert await ran.get() == b"by the module"
        assert "TAKE" in served_calls(wire)
        play(wire, off)
        await eventually(lambda: waits_nobody(wire))
        play(wire, unload)
        assert_server_survives(wire)
        await jobs.enqueue(b"by scripts")
        assert await ran.get() == b"by scripts"
        play(wire, load)
        await jobs.enqueue(b"by scripts still")
        assert await ran.get() == b"by scripts still"
    wire.execute("CONFIG", "RESETSTAT")
    async with EchoMQ(server.url) as app, running_worker(Worker.raw(app, keys.queue, note, options=fast_options())):
        await app.jobs(keys.queue).enqueue(b"by the module again")
        assert await ran.get() == b"by the module again"
    assert {"ENQUEUE", "TAKE"} <= set(served_calls(wire))


async def waits_nobody(wire: RawConnection) -> bool:
    """Whether nobody waits in a command of the module."""
    listed = wire.execute("CLIENT", "LIST")
    assert isinstance(listed, bytes)
    return b"cmd=EMQ.TAKE" not in listed


@pytest.mark.parametrize("first", ["module", "script"])
def test_a_job_may_be_claimed_by_the_one_and_completed_by_the_other(
    server: RealServer, wire: RawConnection, keys: QueueKeys, first: str
) -> None:
    carriers: dict[str, DispatcherFactory] = {"module": ModuleDispatcher, "script": LuaDispatcher}
    options = ConnectionOptions(url=server.url)
    with (
        SyncConnector(options, dispatcher_factory=carriers.pop(first)) as one,
        SyncConnector(options, dispatcher_factory=carriers.popitem()[1]) as other,
    ):
        one.run(enqueue(keys, J1, b"x"))
        claimed = other.run(claim(keys, lease_ms=10_000))
        assert isinstance(claimed, Claimed)
        assert (wire.execute("HEXISTS", keys.job(J1), "claimed_at") == 1) == (first == "script")
        assert one.run(complete(keys, J1, claimed.token)) == Completed(J1)


def test_numbers_have_one_spelling_for_the_module_and_many_for_a_script(wire: RawConnection, keys: QueueKeys) -> None:
    named = [keys.pending, keys.active, keys.base]
    for text in ("1e3", " 7"):
        assert f"`{text}`" in PAGE
        assert wire.execute("EVAL", load_script(CLAIM).text, 3, *named, text) == []
        refused = wire.execute("EMQ.CLAIM", *named, text)
        assert isinstance(refused, ErrorReply)
        assert refused.text.startswith("ERR lease_ms must be a whole number")
    assert wire.execute("EMQ.CLAIM", *named, "1000") == wire.execute("EMQ.CLAIM", *named, "7") == []
