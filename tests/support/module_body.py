"""The module's commands on a real server that has it loaded; what the module lacks runs by its script there."""

from dataclasses import replace
from typing import cast

from echomq.protocol.call import Call, Reply
from echomq.protocol.catalog import TRANSITIONS
from tests.support.connection import RawConnection
from tests.support.lua_body import LuaBody
from tests.support.state import State

__all__ = ["ModuleBody", "documented_usage", "native_commands", "runs_natively"]

_CLAIMED_AT = b"claimed_at"


def native_commands(wire: RawConnection) -> frozenset[str]:
    """Return the names of the transitions that the server has commands for."""
    names = [transition.name for transition in TRANSITIONS]
    told = cast("list[Reply]", wire.execute("COMMAND", "INFO", *[f"EMQ.{name.upper()}" for name in names]))
    served = frozenset(name for name, info in zip(names, told, strict=True) if info is not None)
    assert served, "the server has no EMQ.* commands"
    return served


def documented_usage(wire: RawConnection, command: str) -> str:
    """Return keys and arguments as COMMAND DOCS tells them: `[…]` may be left out, `{…}` comes again and again."""
    told = _fields(cast("list[Reply]", wire.execute("COMMAND", "DOCS", command))[1])
    assert told[b"summary"]
    return _usage(told[b"arguments"])


def _fields(reply: Reply) -> dict[bytes, Reply]:
    parts = cast("list[Reply]", reply)
    return dict(zip(cast("list[bytes]", parts[::2]), parts[1::2], strict=True))


def _usage(arguments: Reply) -> str:
    words = []
    for told in map(_fields, cast("list[Reply]", arguments)):
        own = b" ".join(cast("bytes", told[field]) for field in (b"token", b"name") if field in told).decode()
        word = _usage(told[b"arguments"]) if told[b"type"] == b"block" else own
        flags = cast("list[bytes]", told.get(b"flags", []))
        words.append(f"{{{word}}}" if b"multiple" in flags else f"[{word}]" if b"optional" in flags else word)
    return " ".join(words)


def runs_natively(commands: frozenset[str], call: Call[object]) -> bool:
    """Whether a call goes by the module. A command takes all keys: one that leaves some out is the script's."""
    return call.transition.name in commands and len(call.keys) == len(call.transition.keys)


class ModuleBody(LuaBody):
    """See `Body`. As `LuaBody`, and each call by EMQ.<NAME> if there is one and the call names all of its keys.

    Nobody but this class knows of `claimed_at`, the one field that a claim by the module adds to a row.
    """

    name = "module"

    def __init__(self, unix_path: str) -> None:
        super().__init__(unix_path)
        self.commands = native_commands(self.connection)

    def reply(self, call: Call[object]) -> Reply:
        if runs_natively(self.commands, call):
            self._next_millisecond()
            reply = self.connection.execute(f"EMQ.{call.transition.name.upper()}", *call.keys, *call.args)
            self._last_ms = self.connection.now_ms()
            return reply
        reply = super().reply(call)
        return _unclaimed(cast("list[Reply]", reply)) if call.transition.name == "get_job" else reply

    def dump(self) -> State:
        state = super().dump()
        for key, entry in state.items():
            if isinstance(entry.value, dict) and _CLAIMED_AT in entry.value and b":job:" in key:
                state[key] = replace(entry, value={f: v for f, v in entry.value.items() if f != _CLAIMED_AT})
        return state


def _unclaimed(row: list[Reply]) -> list[Reply]:
    """Return the fields and values of a row without the one that a claim by the module adds."""
    if not isinstance(row, list) or _CLAIMED_AT not in row[::2]:
        return row
    place = 2 * row[::2].index(_CLAIMED_AT)
    return row[:place] + row[place + 2 :]
