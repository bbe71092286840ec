"""The question a driver asks about a call: how do I carry it on this connection.

One carrier belongs to one connection, since what a server knows (which scripts, which commands) is found out anew on
each. `carriers.lua` carries by EVALSHA; `carriers.module` by EMQ.* commands, and hands what the server lacks on to the
Lua one.

Carries a call by its Lua body: EVALSHA, and the text itself when the server has forgotten it.

Before the first use of a transition on a connection the text is loaded (SCRIPT LOAD, in the same write as the call),
so the ordinary first call needs no second round trip and the script is one that the server keeps.

A server that answers NOSCRIPT has run nothing. That call, and only that one, is repeated as EVAL with the text. Another
SCRIPT LOAD with EVALSHA could be overtaken by the next SCRIPT FLUSH, again and again; EVAL carries what it needs, so
one repetition is enough however often somebody flushes. A server may drop scripts that came by EVAL when it has many,
so the next call of the transition loads it again.

The repeated call is sent after those that already stand in the pipeline: with a flush in the middle of a batch, calls
of the batch may run in another order than they were given. Atomicity is per call, and no batch promises an order.

Carries a call by the module's command EMQ.<NAME>, and by its script where there is none.

HELLO tells which modules a server has, so nothing is asked: a connection that was greeted as RESP3 by a server with the
module sends commands, any other one scripts. A command takes all keys of its transition, since nothing in it tells keys
from arguments; a call that leaves some out is the script's.

The module may be unloaded, be older than this client, or not be allowed to the user. The server then says that it does
not know the command or its arguments, or that the user may not run it, and has run nothing: that call is repeated as
EVAL, which carries what it needs, and the transition goes by its script from there on. As with a script that was
flushed, the repeated call is sent after those that already stand in the pipeline.

No script can wait, so a call that waits has the command or nothing: where it is refused, also by a module that is older
than its waiting, the error stands, and `carries` says so from there on.

Packs the commands of batches as RESP.

A batch has four parts for each job, so packing it shows at a hundred thousand jobs a second. Joining each part with
what stands before it costs two thirds of filling a template or of hiredis, and keeps no template of a thousand holes.
"""

import logging
import re
from collections.abc import Callable, Sequence
from typing import Final, Protocol, TypeAlias

from echomq.connector.handshake import ServerInfo
from echomq.connector.resp import pack
from echomq.errors import ProtocolError
from echomq.protocol.call import Arg, Call, ErrorReply, Reply, Transition
from echomq.protocol.scripts import load_script, locate_error

__all__ = [
    "MAX_TEMPLATE_ARGS",
    "NATIVE_COMMANDS",
    "AnyCall",
    "Dispatcher",
    "DispatcherFactory",
    "LuaDispatcher",
    "ModuleDispatcher",
    "pack_large",
]

_log: Final = logging.getLogger("echomq.connector")


AnyCall: TypeAlias = Call[object]


class Dispatcher(Protocol):
    """How calls travel on one connection."""

    def on_handshake(self, found: ServerInfo) -> None:
        """Take what the greeting found. It comes once, before everything else."""
        ...

    def supports(self, transition: Transition) -> bool:
        """Say whether it can carry calls of a transition: each that does not wait, and that where a command does."""
        ...

    def prepare(self, transition: Transition) -> bytes | None:
        """Return a command to send before the first call of a transition, or None when there is nothing to do.

        It is asked before each call, so None must be quick. The command has a reply of its own, for `prepared`.
        """
        ...

    def on_prepared(self, transition: Transition, reply: Reply) -> None:
        """Take the reply of `prepare`. Raises `ProtocolError` when the peer cannot be trusted with the call."""
        ...

    def encode(self, call: AnyCall) -> bytes:
        """Return the command of a call, packed."""
        ...

    def fallback(self, call: AnyCall, reply: ErrorReply) -> bytes | None:
        """Return what to send once more because of this reply, or None when the reply stands."""
        ...

    def annotate_error(self, call: AnyCall, reply: ErrorReply) -> ErrorReply:
        """Return the reply with all that is known about its cause, for the person who reads the exception."""
        ...


DispatcherFactory: TypeAlias = Callable[[], Dispatcher]


MAX_TEMPLATE_ARGS: Final = 64
"""So many arguments are better joined than filled into a template."""

# What begins a part of so many bytes, and ends the one before it.
_BULK_HEADERS: Final = tuple([b"\r\n$%d\r\n" % size for size in range(1024)])


def pack_large(name: Sequence[bytes], keys: Sequence[bytes], args: Sequence[Arg]) -> bytes:
    """Return a command: its name and what else stands before the keys, the keys, and the arguments."""
    texts: list[bytes] = [*name, *keys, *args]  # type: ignore[list-item]  # numbers are written below
    pieces = [b""] * (2 * len(texts))
    try:
        pieces[::2] = map(_BULK_HEADERS.__getitem__, map(len, texts))
    except (IndexError, TypeError):  # one of them is long, or a number
        texts = [text if isinstance(text, bytes) else b"%d" % text for text in texts]
        pieces[::2] = [b"\r\n$%d\r\n" % len(text) for text in texts]
    pieces[1::2] = texts
    return b"*%d%b\r\n" % (len(texts), b"".join(pieces))


_PART_LUA = b"$%d\r\n%b\r\n"
_MAX_SCRIPT_TEMPLATES = 64


class LuaDispatcher:
    """Carries calls on one connection by EVALSHA. Knows which scripts were loaded there."""

    __slots__ = ("_loaded", "_templates")

    def __init__(self) -> None:
        # By the identity of the transition, which is a constant of its module: hashing it costs more than packing the
        # call. Each entry holds the transition too, so that no identity is ever given to another one.
        self._loaded: dict[int, Transition] = {}
        self._templates: dict[int, tuple[Transition, _EvalshaTemplate]] = {}

    def on_handshake(self, found: ServerInfo) -> None:
        """Every server has scripts."""

    def supports(self, transition: Transition) -> bool:
        """No script can wait."""
        return not transition.blocking

    def prepare(self, transition: Transition) -> bytes | None:
        """Return SCRIPT LOAD for a transition that was not loaded on this connection."""
        if id(transition) in self._loaded:
            return None
        self._loaded[id(transition)] = transition
        return pack((b"SCRIPT", b"LOAD", load_script(transition).text))

    def on_prepared(self, transition: Transition, reply: Reply) -> None:
        """Check the digest. A refused load is left to the call itself, which comes next and says more."""
        if isinstance(reply, ErrorReply):
            return
        if reply != load_script(transition).sha1:
            raise ProtocolError(
                f"the server gave the script of {transition.name} the digest {reply!r:.60}, which is not its SHA-1"
            )

    def encode(self, call: AnyCall) -> bytes:
        """Return EVALSHA with the call's keys and arguments."""
        transition = call.transition
        known = self._templates.get(id(transition))
        if known is None:
            known = self._templates[id(transition)] = (transition, _EvalshaTemplate(transition))
        return known[1].fill(call)

    def fallback(self, call: AnyCall, reply: ErrorReply) -> bytes | None:
        """Return EVAL with the whole text when the server has forgotten the script."""
        if reply.code != "NOSCRIPT":
            return None
        self._loaded.pop(id(call.transition), None)
        return self.encode_eval(call)

    def encode_eval(self, call: AnyCall) -> bytes:
        """Return EVAL, which carries all that the call needs."""
        return pack((b"EVAL", load_script(call.transition).text, len(call.keys), *call.keys, *call.args))

    def annotate_error(self, call: AnyCall, reply: ErrorReply) -> ErrorReply:
        """Name the file and line of the body where the server names a line of the whole script."""
        place = locate_error(call.transition, reply.text)
        return reply if place is None else ErrorReply(f"{reply.text} [at {place}]")


class _EvalshaTemplate:
    """EVALSHA of one transition as bytes with holes, one for each key and argument.

    Filling it costs a third less than packing all parts, which shows at a hundred thousand calls a second. There is one
    for each number of keys and arguments, as far as the bound goes.
    """

    __slots__ = ("_by_width", "_sha1")

    def __init__(self, transition: Transition) -> None:
        self._sha1 = load_script(transition).sha1
        self._by_width: dict[tuple[int, int], bytes] = {}

    def fill(self, call: AnyCall) -> bytes:
        keys, args = call.keys, call.args
        if len(args) > MAX_TEMPLATE_ARGS:
            return pack_large((b"EVALSHA", self._sha1, b"%d" % len(keys)), keys, args)
        template = self._by_width.get((len(keys), len(args))) or self._build_template(len(keys), len(args))
        parts: list[int | bytes] = []
        for key in keys:
            parts += (len(key), key)
        for arg in args:
            text = arg if isinstance(arg, bytes) else b"%d" % arg
            parts += (len(text), text)
        return template % tuple(parts)

    def _build_template(self, keys: int, args: int) -> bytes:
        template = _build_evalsha_template(self._sha1, keys, args)
        if len(self._by_width) < _MAX_SCRIPT_TEMPLATES:
            self._by_width[keys, args] = template
        return template


def _build_evalsha_template(sha1: bytes, keys: int, args: int) -> bytes:
    count = b"%d" % keys
    head = b"*%d\r\n$7\r\nEVALSHA\r\n$40\r\n%b\r\n$%d\r\n%b\r\n" % (3 + keys + args, sha1, len(count), count)
    return head + _PART_LUA * (keys + args)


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
"""The transitions that the module has commands for: its table in module/src/module.c, and a test compares them."""

_COMMAND_UNAVAILABLE: Final = re.compile(
    r"^(ERR unknown command|NOPERM .* permissions? to run).*\bemq\.|^ERR \w+ takes the keys ", re.IGNORECASE
)

_PART_MODULE: Final = b"$%d\r\n%b\r\n"
_MAX_COMMAND_TEMPLATES: Final = 256


class ModuleDispatcher:
    """Carries calls on one connection by commands of the module, as far as the server has them."""

    __slots__ = (
        "_can_block",
        "_lua",
        "_native",
        "_templates",
    )

    def __init__(self) -> None:
        self._lua = LuaDispatcher()
        self._native: frozenset[str] = frozenset()
        self._can_block = True
        self._templates: dict[tuple[str, int], bytes] = {}

    def on_handshake(self, found: ServerInfo) -> None:
        """Use the commands if the server has the module."""
        self._native = NATIVE_COMMANDS if found.module_version is not None else frozenset()

    def supports(self, transition: Transition) -> bool:
        """Say whether it can carry calls of a transition: one that waits, as long as the server did not refuse it."""
        return not transition.blocking or (self._can_block and transition.name in self._native)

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
            if transition.name in self._native:
                _log.info("EMQ.%s is unavailable, falling back to Lua: %s", transition.name.upper(), reply.text)
            self._native -= {transition.name}
            return self._lua.encode_eval(call)
        return self._lua.fallback(call, reply)

    def annotate_error(self, call: AnyCall, reply: ErrorReply) -> ErrorReply:
        """Name the file and line of the body where the server names a line of the script."""
        return self._lua.annotate_error(call, reply)

    def _build_template(self, transition: Transition, args: int) -> bytes:
        name = f"EMQ.{transition.name.upper()}".encode()
        parts = len(transition.keys) + args
        template = b"*%d\r\n$%d\r\n%b\r\n" % (1 + parts, len(name), name) + _PART_MODULE * parts
        if len(self._templates) < _MAX_COMMAND_TEMPLATES:
            self._templates[transition.name, args] = template
        return template
