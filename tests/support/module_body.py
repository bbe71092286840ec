"""Runs transitions as native module commands, falling back to Lua where the module has none."""

from dataclasses import replace
from typing import cast

from echomq.protocol.ack.calls import COMPLETE_MANY, COMPLETE_RECORDED
from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.catalog import TRANSITIONS
from tests.support.connection import RawConnection
from tests.support.lua_body import LuaBody
from tests.support.state import State

__all__ = ["ModuleBody", "documented_usage", "is_declined", "native_commands", "runs_natively"]

_CLAIMED_AT = b"claimed_at"


def native_commands(connection: RawConnection) -> frozenset[str]:
    """Return the names of the transitions that the server has native commands for."""
    names = [transition.name for transition in TRANSITIONS]
    docs = cast("list[Reply]", connection.execute("COMMAND", "INFO", *[f"EMQ.{name.upper()}" for name in names]))
    served = frozenset(name for name, info in zip(names, docs, strict=True) if info is not None)
    assert served, "the server has no EMQ.* commands"
    return served


def documented_usage(connection: RawConnection, command: str) -> str:
    """Format a command's syntax from COMMAND DOCS: `[…]` is optional and `{…}` repeats."""
    docs = _fields(cast("list[Reply]", connection.execute("COMMAND", "DOCS", command))[1])
    assert docs[b"summary"]
    return _usage(docs[b"arguments"])


def _fields(reply: Reply) -> dict[bytes, Reply]:
    parts = cast("list[Reply]", reply)
    return dict(zip(cast("list[bytes]", parts[::2]), parts[1::2], strict=True))


def _usage(arguments: Reply) -> str:
    words = []
    for docs in map(_fields, cast("list[Reply]", arguments)):
        label = b" ".join(cast("bytes", docs[field]) for field in (b"token", b"name") if field in docs).decode()
        word = _usage(docs[b"arguments"]) if docs[b"type"] == b"block" else label
        flags = cast("list[bytes]", docs.get(b"flags", []))
        words.append(f"{{{word}}}" if b"multiple" in flags else f"[{word}]" if b"optional" in flags else word)
    return " ".join(words)


def runs_natively(commands: frozenset[str], call: Call[object]) -> bool:
    """Return whether a call can use a native command, which requires all of the transition's keys."""
    return call.transition.name in commands and len(call.keys) == len(call.transition.keys) and not call.needs_script


def is_declined(reply: Reply) -> bool:
    """Return whether the module has left a call to the script."""
    return isinstance(reply, ErrorReply) and reply.code == "EMQDECLINE"


class ModuleBody(LuaBody):
    """The `Body` for the C module. Hides `claimed_at`, a row field that only the module writes."""

    name = "module"

    def __init__(self, unix_path: str) -> None:
        super().__init__(unix_path)
        self.commands = native_commands(self.connection)

    def reply(self, call: Call[object]) -> Reply:
        native = _as_recorded(call) if call.transition is COMPLETE_MANY else call
        if runs_natively(self.commands, native):
            self._next_millisecond()
            reply = self.connection.execute(f"EMQ.{native.transition.name.upper()}", *native.keys, *native.args)
            self._last_ms = self.connection.now_ms()
            if not is_declined(reply):
                return reply
        reply = super().reply(call)
        return _without_claimed_at(cast("list[Reply]", reply)) if call.transition.name == "get_job" else reply

    def dump(self) -> State:
        state = super().dump()
        for key, entry in state.items():
            if isinstance(entry.value, dict) and _CLAIMED_AT in entry.value and b":job:" in key:
                state[key] = replace(entry, value={f: v for f, v in entry.value.items() if f != _CLAIMED_AT})
        return state


def _as_recorded(call: Call[object]) -> Call[object]:
    """Express `complete_many` as a `complete_recorded` that records nothing, so that its tests cover the C code too."""
    return Call(COMPLETE_RECORDED, call.keys, (0, 1, 1, 1, b"", *call.args), call.decode, "")


def _without_claimed_at(row: list[Reply]) -> list[Reply]:
    """Remove `claimed_at` from a `get_job` reply."""
    if not isinstance(row, list) or _CLAIMED_AT not in row[::2]:
        return row
    index = 2 * row[::2].index(_CLAIMED_AT)
    return row[:index] + row[index + 2 :]
