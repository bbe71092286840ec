"""However a command is sent, it does the same; and whoever watches, caches or listens is told what the script tells."""

from collections.abc import Callable, Iterator
from typing import cast

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.keys import QueueKeys
from echomq.protocol.scripts import load_script
from tests.contract.samples import SAMPLES, Sample
from tests.support.connection import CommandPart, RawConnection
from tests.support.features import needs
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer, valkey_server

SERVED = [sample for sample in SAMPLES if sample.name.split()[0] in NATIVE_COMMANDS]
DATABASE = 9
END = b"tests:end"
Send = Callable[[RawConnection, Call[object]], Reply]


@pytest.fixture(scope="module")
def server(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, "--notify-keyspace-events", "KEA") as server:
        yield server


@pytest.fixture
def other(server: RealServer) -> Iterator[RawConnection]:
    """A line that looks on."""
    with RawConnection(server.unix_path) as wire:
        wire.execute("SELECT", DATABASE)
        yield wire


def command(call: Call[object]) -> list[CommandPart]:
    return [f"EMQ.{call.transition.name.upper()}", *call.keys, *call.args]


def by_module(wire: RawConnection, call: Call[object]) -> Reply:
    return wire.execute(*command(call))


def by_script(wire: RawConnection, call: Call[object]) -> Reply:
    return wire.execute("EVAL", load_script(call.transition).text, len(call.keys), *call.keys, *call.args)


# --- ways to send it --------------------------------------------------------------------------------------------------


def in_transaction(wire: RawConnection, call: Call[object]) -> Reply:
    return cast("list[Reply]", wire.pipeline([["MULTI"], command(call), ["EXEC"]])[-1])[0]


def in_script(wire: RawConnection, call: Call[object]) -> Reply:
    return wire.execute("EVAL", "return redis.call(unpack(ARGV))", 0, *command(call))


def in_function(wire: RawConnection, call: Call[object]) -> Reply:
    code = "#!lua name=tests\nredis.register_function('relay', function(_, args) return redis.call(unpack(args)) end)"
    assert wire.execute("FUNCTION", "LOAD", "REPLACE", code) == b"tests"
    return wire.execute("FCALL", "relay", 0, *command(call))


def without_touching(wire: RawConnection, call: Call[object]) -> Reply:
    assert wire.execute("CLIENT", "NO-TOUCH", "ON") == b"OK"
    assert wire.execute("CLIENT", "NO-EVICT", "ON") == b"OK"
    try:
        return by_module(wire, call)
    finally:
        wire.execute("CLIENT", "NO-TOUCH", "OFF")
        wire.execute("CLIENT", "NO-EVICT", "OFF")


WAYS = [in_transaction, in_script, in_function, pytest.param(without_touching, marks=needs("no_touch"))]


@pytest.mark.parametrize("send", WAYS)
@pytest.mark.parametrize("sample", SERVED, ids=str)
def test_it_does_the_same_however_it_is_sent(body: ModuleBody, keys: QueueKeys, sample: Sample, send: Send) -> None:
    call = sample.load(body, keys)
    right, after = body.run_exact(call), body.dump()
    call = sample.load(body, keys)
    reply = send(body.connection, call)
    assert not isinstance(reply, ErrorReply), reply.text
    assert type(call.decode(reply)) is type(right)
    assert body.dump() == after


@pytest.mark.parametrize("sample", SERVED, ids=str)
def test_two_in_one_transaction_are_two(body: ModuleBody, keys: QueueKeys, sample: Sample) -> None:
    """The second sees what the first has left, within one instant, and what is kept between commands is right."""
    one, two = [_twice(body.connection, sample.load(body, keys), script=script) for script in (False, True)]
    assert [isinstance(reply, ErrorReply) for reply in one] == [isinstance(reply, ErrorReply) for reply in two]


def _twice(wire: RawConnection, call: Call[object], *, script: bool) -> list[Reply]:
    words = (
        ["EVAL", load_script(call.transition).text, len(call.keys), *call.keys, *call.args] if script else command(call)
    )
    return cast("list[Reply]", wire.pipeline([["MULTI"], words, words, ["EXEC"]])[-1])


# --- who looks on -----------------------------------------------------------------------------------------------------


def touched(server: RealServer, keys: list[bytes], run: Callable[[], object]) -> set[bytes]:
    """Return which of the keys a WATCH saw touched."""
    watchers = {key: RawConnection(server.unix_path) for key in keys}
    try:
        for key, wire in watchers.items():
            assert wire.pipeline([["SELECT", DATABASE], ["WATCH", key]]) == [b"OK", b"OK"]
        run()
        return {key for key, wire in watchers.items() if wire.pipeline([["MULTI"], ["EXEC"]])[-1] is None}
    finally:
        for wire in watchers.values():
            wire.close()


@pytest.mark.parametrize("sample", SERVED, ids=str)
def test_watch_sees_what_is_changed_as_by_the_script(
    server: RealServer, body: ModuleBody, keys: QueueKeys, sample: Sample
) -> None:
    call = sample.load(body, keys)
    before = body.dump()
    body.reply(call)
    after = body.dump()
    names = sorted({*before, *after, keys.pending, keys.dead, keys.wake, keys.ring})
    call = sample.load(body, keys)
    by_us = touched(server, names, lambda: by_module(body.connection, call))
    call = sample.load(body, keys)
    assert by_us == touched(server, names, lambda: by_script(body.connection, call))
    assert by_us >= {key for key in names if before.get(key) != after.get(key)}


@pytest.mark.parametrize("sample", SERVED, ids=str)
def test_a_refusal_touches_nobody(server: RealServer, body: ModuleBody, keys: QueueKeys, sample: Sample) -> None:
    call = sample.load(body, keys)
    before = body.dump()
    body.connection.execute("DEL", call.keys[0])
    body.connection.execute("XADD", call.keys[0], "*", "a", "stream")
    reply: list[Reply] = []
    names = sorted({*before, *call.keys})
    assert touched(server, names, lambda: reply.append(by_module(body.connection, call))) == set()
    assert isinstance(reply[0], ErrorReply)
    assert reply[0].code == "WRONGTYPE"


def invalidated(body: ModuleBody, other: RawConnection, keys: QueueKeys, run: Callable[[], object]) -> set[bytes]:
    """Return what a client that caches the queue is told to forget."""
    with RawConnection(body._path) as ear:
        number = cast("int", ear.execute("CLIENT", "ID"))
        ear.execute("SUBSCRIBE", "__redis__:invalidate")
        on: list[CommandPart] = [
            "CLIENT",
            "TRACKING",
            "ON",
            "REDIRECT",
            number,
            "BCAST",
            "PREFIX",
            keys.base,
            "PREFIX",
            END,
        ]
        assert other.execute(*on) == b"OK"
        run()
        other.execute("SET", END, "")
        found: set[bytes] = set()
        while END not in found:
            found.update(cast("list[bytes]", cast("list[Reply]", ear.receive())[2]))
        assert other.execute("CLIENT", "TRACKING", "OFF") == b"OK"
        other.execute("DEL", END)
    return found - {END}


@pytest.mark.parametrize("sample", SERVED, ids=str)
def test_who_caches_is_told_what_the_script_tells(
    body: ModuleBody, other: RawConnection, keys: QueueKeys, sample: Sample
) -> None:
    call = sample.load(body, keys)
    by_us = invalidated(body, other, keys, lambda: by_module(body.connection, call))
    call = sample.load(body, keys)
    assert by_us == invalidated(body, other, keys, lambda: by_script(body.connection, call)) != set()


def events(body: ModuleBody, run: Callable[[], object]) -> set[tuple[bytes, bytes]]:
    """Return the keyspace events."""
    with RawConnection(body._path) as ear:
        ear.execute("PSUBSCRIBE", b"__keyevent@%d__:*" % DATABASE)
        run()
        body.connection.execute("SETRANGE", END, 0, "x")
        found: set[tuple[bytes, bytes]] = set()
        while (message := cast("list[bytes]", ear.receive()))[-1] != END:
            found.add((message[-2].split(b":", 1)[1], message[-1]))
        body.connection.execute("DEL", END)
    return found


@pytest.mark.parametrize("sample", SERVED, ids=str)
def test_who_listens_to_keys_hears_what_the_script_tells(body: ModuleBody, keys: QueueKeys, sample: Sample) -> None:
    call = sample.load(body, keys)
    by_us = events(body, lambda: by_module(body.connection, call))
    call = sample.load(body, keys)
    by_it = events(body, lambda: by_script(body.connection, call))
    if call.transition.name in ("extend", "extend_many"):
        # The scripts take a lease off before they put it back, so that a full server lets them.
        by_it -= {(b"zrem", keys.active), (b"del", keys.active)}
    assert by_us == by_it
