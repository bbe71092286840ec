"""Commands and scripts behave in memory as they do on a real server."""

import json
import random
import re
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.scripts import load_script
from echomq.testing.server.commands import COMMANDS
from tests.support.bodies import BODIES
from tests.support.connection import RawConnection
from tests.support.lua_body import LuaBody
from tests.support.memory_body import MemoryDatabase
from tests.support.servers import RealServer

pytestmark = pytest.mark.skipif("memory" not in BODIES, reason="error texts depend on the server version")

# Each placeholder has valid values, and invalid ones.
VALUES: dict[str, tuple[list[str], list[str]]] = {
    "text": (["a", "b", "c", "d", "", "é\0", "7", "-9223372036854775808", "9223372036854775807"], []),
    "member": (["a", "b", "c", "ab", "é"], []),
    "int": (["0", "1", "2", "9", "-1", "-2", "-9"], ["x", "1.5", "01", "", "9223372036854775808"]),
    "ttl": (["3600000", "3600000", "0", "-1"], ["x", "9223372036854775807"]),
    "at": (["4102444800000", "1"], ["0", "x"]),
    "score": (["0", "1", "-2", "1.5", "1e15", "1767225600000", "1e300", "inf", "-inf"], ["nan", "x", "", " 1"]),
    "bound": (["-inf", "inf", "+inf", "(inf", "0", "(0", "1", "(1", "1.5", "-2", "(1e15"], ["x", "(x"]),
    "id": (["0-0", "1-1", "1-2", "2-1", "3-5", "7-0"], []),
    "edge": (["-", "+", "1-2", "(1-2", "3-5", "(3-5"], []),
    "lex": (["-", "+", "[a", "(a", "[b", "(c", "["], ["a", ""]),
}
TEMPLATES = {
    "string": "GET|SET text|SET text PX ttl|SET text PXAT at|SET text KEEPTTL|APPEND text|DECR",
    "hash": "HGET member|HMGET member member|HGETALL|HSCAN 0 COUNT 5|HEXISTS member|HLEN|HSET member text|HSET member"
    " text member text|HSET member text member|HSETNX member text|HINCRBY member int|HDEL member member|HDEL"
    "|HPTTL FIELDS 1 member|HSTRLEN member",
    "list": "LLEN|LRANGE int int|LPUSH member member|RPUSH member member member|RPUSH|LPOP|LPOP int|LREM int member"
    "|LTRIM int int|LPOS member|LSET int member",
    "set": "SCARD|SISMEMBER member|SMISMEMBER member member|SSCAN 0 COUNT 5|SADD member member|SREM member member",
    "zset": "ZCARD|ZSCORE member|ZMSCORE member member|ZADD score member|ZADD score member score member|ZADD XX score"
    " member|ZADD 1 member 2|ZREM member member|ZCOUNT bound bound|ZRANGE int int|ZRANGE int int WITHSCORES|ZRANGE"
    " bound bound BYSCORE|ZRANGE bound bound BYSCORE LIMIT int int WITHSCORES|ZRANGE bound bound BYSCORE LIMIT int int"
    " REV",
    "stream": "XLEN|XADD id c text|XRANGE edge edge|XRANGE edge edge COUNT 2|XREVRANGE edge edge COUNT 1"
    "|XTRIM MINID id",
    "lexset": "ZADD 0 member 0 member|ZREM member|ZRANGE lex lex BYLEX|ZRANGE lex lex BYLEX LIMIT int int",
}
ANY_TYPE = "COPY copied|COPY copied REPLACE|EXISTS list|TYPE|PEXPIRE ttl|PEXPIREAT 1|DEL nothing|UNLINK|PUBLISH text"
PCALL = "return {redis.pcall(unpack(ARGV))}"


@pytest.fixture
def real(real_server: RealServer) -> Iterator[RawConnection]:
    """A connection to an empty database."""
    body = LuaBody(real_server.unix_path)
    body.connection.execute("FLUSHDB")
    yield body.connection
    body.flush()
    body.close()


def random_command(rng: random.Random) -> list[str]:
    """Return a command with at most one fault, because the order in which faults are reported does not matter."""
    key = rng.choice(list(TEMPLATES))
    templates = TEMPLATES[key] if rng.random() < 0.93 else ANY_TYPE
    name, *words = rng.choice(templates.split("|")).split()
    args = [rng.choice(VALUES[word][0]) if word in VALUES else word for word in words]
    fault, at = rng.random(), rng.randrange(len(words) or 1)
    if fault < 0.1 and words and words[at] in VALUES:
        args[at] = rng.choice(VALUES[words[at]][1] or [args[at]])
    elif fault > 0.9 and name != "SET" and templates != ANY_TYPE:
        key = "some list" if key == "string" else "some string"
    return [name, key, *args]


def comparable(reply: Any, command: Sequence[str] = ("",)) -> Reply:
    """Replace errors with their text, and sort what has no defined order."""
    if isinstance(reply, ErrorReply):
        return re.sub(r"Wrong number of args calling .*|wrong number of arguments for .*", "wrong arity", reply.text)
    if not isinstance(reply, list):
        return reply
    if command[0] in ("SCAN", "SSCAN") and isinstance(reply[0], list):
        return [reply[0][0], sorted(reply[0][1])]
    return [comparable(item) for item in reply]


def assert_same_replies(real: RawConnection, memory: MemoryDatabase, commands: Sequence[Sequence[str]]) -> None:
    replies = real.pipeline([["EVAL", PCALL, 0, *command] for command in commands])
    for command, expected in zip(commands, replies, strict=True):
        assert comparable(memory.eval(PCALL, *command), command) == comparable(expected, command), command


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_random_commands_give_the_same_replies_and_keys(real: RawConnection, seed: int) -> None:
    rng, memory = random.Random(seed), MemoryDatabase(real.now_ms())
    assert_same_replies(real, memory, [["SET", "some string", ""], ["RPUSH", "some list", ""]])
    used = {b"PING", b"SCAN", b"TIME"}
    for _ in range(30):
        commands = [random_command(rng) for _ in range(100)]
        used |= {command[0].encode() for command in commands}
        assert_same_replies(real, memory, [*commands, ["PING"], ["SCAN", "0", "COUNT", "1000"]])
        for key, entry in memory.entries():
            assert (entry.expires_at_ms is None) == (real.execute("PTTL", key) == -1), key
    assert used == COMMANDS.keys(), "add the new command to TEMPLATES"


def test_scan_filters_and_rejects_the_same_way(real: RawConnection) -> None:
    options = [("MATCH", "a*"), ("MATCH", r"a\**"), ("MATCH", r"\[a\]*"), ("MATCH", "a.c"), ("TYPE", "hash")]
    commands = [
        *(["SET", key, "1"] for key in ("a*b", "abc", "[a]\n")),
        ["HSET", "ah", "f", "v"],
        *(["SCAN", "0", "COUNT", "1000", *option] for option in options),
        *(["SCAN", *invalid] for invalid in (["x"], [str(2**64)], ["0", "COUNT", "0"], ["0", "COUNT"])),
    ]
    assert_same_replies(real, MemoryDatabase(), commands)


def test_time_has_the_same_form(real: RawConnection) -> None:
    script = "local time = redis.call('TIME') return {type(time[1]), type(time[2]), #time}"
    assert MemoryDatabase().eval(script) == real.execute("EVAL", script, 0)
    assert MemoryDatabase(12_034).execute("TIME") == [b"12", b"34000"]


@pytest.mark.parametrize(
    "script",
    [
        "return {1, 2.9, -2.9, 2^53, true, false, 'a\\0\\255', {}, {{1}}, nil, 'after the first nil'}",
        "return nil",
        "return {ok = 'fine'}",
        "return {{err = 'EMQSTALE nested'}}",
        "return redis.error_reply('EMQSTALE two\\r\\nlines \\0 cut')",
        "return redis.error_reply('word')",
        "return {redis.call('GET', 'k') == false, redis.call('SET', 'k', 1).ok, redis.call('HMGET', 'h', 'f')[1]}",
        "redis.call('RPUSH', 'k', 3, -0.5, 0.1, 1e15, 2^53 + 2, 1e300, 1/0) return redis.call('LRANGE', 'k', 0, -1)",
        "return {tostring(1e15), 1767225600000 .. '', string.format('%d %.0f', 2^53, 1e18), tostring(tonumber('inf'))}",
        "redis.call('GET', {})",
        "redis.call('HSET', 'k', 'f', nil)",
        "return redis.pcall('GET', true)",
        "redis.call('SET', 'k', 1)\nredis.call('LLEN', 'k')",
        "redis.call('SET', 'k', 1) return {pcall(redis.call, 'LLEN', 'k')}",
        "local function fail()\nerror({err = 'ERR custom'})\nend\nfail()",
        "error('text')",
        "local row\nreturn row.field",
        "return undefined",
        "leaked = 1",
        "redis = nil",
        "string.format = nil",
        "return #{unpack({}, 1, 7000)} + #{unpack({}, 1, 8000)}",
        "return cjson.encode({line = 'a/b \"\\\\ \\0\\1\\b\\f\\n\\r\\t\\127 \\195\\169 \\255'})",
    ],
)
def test_script_gives_the_same_reply(real: RawConnection, script: str) -> None:
    assert comparable(MemoryDatabase().eval(script)) == comparable(real.execute("EVAL", script, 0))


def test_json_objects_have_the_same_fields(real: RawConnection) -> None:
    script = "return cjson.encode({event = 'log', job = 'J', line = nil})"
    replies: list[Any] = [MemoryDatabase().eval(script), real.execute("EVAL", script, 0)]
    assert json.loads(replies[0]) == json.loads(replies[1])


def test_everything_that_the_scripts_use_is_implemented(real: RawConnection) -> None:
    source = re.sub(rb"(?m)^\s*--.*", b"", b"\n".join(load_script(transition).text for transition in TRANSITIONS))
    known: Any = real.execute("COMMAND", "LIST")
    named = set(re.findall(rb"""['"]([A-Z]+)['"]""", source)) & {name.upper() for name in known}
    assert {b"HSET", b"TIME"} <= named <= COMMANDS.keys()
    members = set(re.findall(rb"\b(?:redis|server|cjson|cmsgpack|struct|bit|os|math|string|table)\.\w+", source))
    assert b"cjson.encode" in members
    assert MemoryDatabase().eval(f"return #{{{b', '.join(members).decode()}}}") == len(members)
