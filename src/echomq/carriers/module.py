"""Carries a call by the module's command EMQ.<NAME>, and by its script where there is none.

HELLO tells which modules a server has, so nothing is asked: a connection that was greeted as RESP3 by a server with the
module sends commands, any other one scripts. A command takes all keys of its transition, since nothing in it tells keys
from arguments; a call that leaves some out is the script's.

The module may be unloaded, be older than this client, or not be allowed to the user. The server then says that it does
not know the command or its arguments, or that the user may not run it, and has run nothing: that call is repeated as
EVAL, which carries what it needs, and the transition goes by its script from there on. As with a script that was
flushed, the repeated call is sent after those that already stand in the pipeline.

No script can wait, so a call that waits has the command or nothing: where it is refused, also by a module that is older
than its waiting, the error stands, and `carries` says so from there on.
"""

import re
from typing import Final

from echomq.carriers.carrier import AnyCall
from echomq.carriers.lua import LuaDispatcher
from echomq.carriers.packing import MAX_TEMPLATE_ARGS, pack_large
from echomq.resp.greeting import ServerInfo
from echomq.resp.reply import ErrorReply, Reply
from echomq.transitions.call import Transition

__all__ = ["NATIVE_COMMANDS", "ModuleDispatcher"]

NATIVE_COMMANDS: Final = frozenset(
    {
        "claim",
        "claim_many",
        "complete",
        "complete_many",
        "enqueue",
        "enqueue_many",
        "extend",
        "extend_many",
        "gbclaim",
        "gclaim",
        "genqueue",
        "gwclaim",
        "promote",
        "reap",
        "release",
        "retry",
        "take",
        "wake",
    }
)
"""The transitions that the module has commands for: its table in module/emq.c, and a test compares them."""

_COMMAND_UNAVAILABLE: Final = re.compile(
    r"^(ERR unknown command|NOPERM .* permissions? to run).*\bemq\.|^ERR \w+ takes the keys ", re.IGNORECASE
)

_PART: Final = b"$%d\r\n%b\r\n"
_MAX_COMMAND_TEMPLATES: Final = 256


class ModuleDispatcher:
    """Carries calls on one connection by commands of the module, as far as the server has them."""

    __slots__ = ("_can_block", "_lua", "_native", "_templates", "_version")

    def __init__(self) -> None:
        self._lua = LuaDispatcher()
        self._version: int | None = None
        self._native: frozenset[str] = frozenset()
        self._can_block = True
        self._templates: dict[tuple[str, int], bytes] = {}

    def on_handshake(self, found: ServerInfo) -> None:
        """Use the commands if the server has the module."""
        self._version = found.module_version
        self._native = NATIVE_COMMANDS if found.module_version is not None else frozenset()

    def supports(self, transition: Transition) -> bool:
        """Say whether it can carry calls of a transition: one that waits, as long as the server did not refuse it."""
        return not transition.blocking or (self._can_block and transition.name in self._native)

    def way(self, transition: Transition) -> str:
        """Return the module, as far as the server has it and did not refuse this command; else scripts."""
        return f"the module (version {self._version})" if transition.name in self._native else self._lua.way(transition)

    def prepare(self, transition: Transition) -> bytes | None:
        """Return SCRIPT LOAD for a transition that goes by its script and was not loaded on this connection."""
        return None if transition.name in self._native else self._lua.prepare(transition)

    def on_prepared(self, transition: Transition, reply: Reply) -> None:
        """Check the digest of a script."""
        self._lua.on_prepared(transition, reply)

    def encode(self, call: AnyCall) -> bytes:
        """Return EMQ.<NAME> with the call's keys and arguments, or EVALSHA."""
        transition, keys, args = call.transition, call.keys, call.args
        if transition.name not in self._native or len(keys) != len(transition.keys):
            return self._lua.encode(call)
        if len(args) > MAX_TEMPLATE_ARGS:
            return pack_large((f"EMQ.{transition.name.upper()}".encode(),), keys, args)
        template = self._templates.get((transition.name, len(args))) or self._build_template(transition, len(args))
        parts: list[int | bytes] = []
        for key in keys:
            parts += (len(key), key)
        for arg in args:
            text = arg if isinstance(arg, bytes) else b"%d" % arg
            parts += (len(text), text)
        return template % tuple(parts)

    def fallback(self, call: AnyCall, reply: ErrorReply) -> bytes | None:
        """Return EVAL with the whole text when the server has not the command, or has forgotten the script."""
        transition = call.transition
        if transition.blocking:
            if _COMMAND_UNAVAILABLE.match(reply.text):
                self._can_block = False
            return None
        if transition.name in NATIVE_COMMANDS and _COMMAND_UNAVAILABLE.match(reply.text):
            self._native -= {transition.name}
            return self._lua.encode_eval(call)
        return self._lua.fallback(call, reply)

    def annotate_error(self, call: AnyCall, reply: ErrorReply) -> ErrorReply:
        """Name the file and line of the body where the server names a line of the script."""
        return self._lua.annotate_error(call, reply)

    def _build_template(self, transition: Transition, args: int) -> bytes:
        name = f"EMQ.{transition.name.upper()}".encode()
        parts = len(transition.keys) + args
        template = b"*%d\r\n$%d\r\n%b\r\n" % (1 + parts, len(name), name) + _PART * parts
        if len(self._templates) < _MAX_COMMAND_TEMPLATES:
            self._templates[transition.name, args] = template
        return template
