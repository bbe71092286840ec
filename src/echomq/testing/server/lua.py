"""Run echomq's real Lua scripts for the in-memory test server, on a `Store` that holds its keys.

The scripts run through lupa in Lua 5.1, the version that real servers embed. `sandbox.lua` provides their globals, and
their `redis.call` ends up in `commands.execute`. Values are converted between Lua and replies as on a real server. For
example, a nil reply becomes `false`, and a number that a script returns is truncated to an integer.

All stores in a process share one interpreter, so a script is compiled once, when it is first used.
"""

import hashlib
import json
import threading
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import Any, Final

from echomq._utils.platforms import register_at_fork
from echomq.protocol.call import Arg, ErrorReply, Reply, encode_args
from echomq.protocol.scripts import Script
from echomq.testing.server.commands import Status, execute, format_number
from echomq.testing.server.store import Store

LOCK: Final = threading.RLock()
"""Guards the interpreter and every store."""

_SAME_IN_LUA: Final = frozenset({bytes, int})
_NUMBERS: Final = (int, float)

# A fork waits for the running script, so that the child gets a usable interpreter and no half-done script.
register_at_fork(before=LOCK.acquire, after_in_parent=LOCK.release, after_in_child=LOCK.release)


class Interpreter:
    """A Lua state and its compiled scripts.

    Raises:
        ImportError: lupa is not installed.
    """

    def __init__(self) -> None:
        try:
            from lupa.lua51 import LuaRuntime  # noqa: PLC0415 - the helpers for real servers work without it
        except ImportError as error:
            raise ImportError(
                'Running echomq in memory requires lupa, from the "testing" extra.'
                ' Run pip install ".[testing]" in a checkout of echomq, or pip install "lupa>=2.6".'
            ) from error
        runtime = LuaRuntime(encoding=None, register_eval=False, register_builtins=False)
        sandbox = Path(__file__).with_name("sandbox.lua").read_bytes()
        self._table_from = runtime.table_from
        self._compile = runtime.execute(sandbox, self._run_command, _encode_json, _sha1hex, _raise_unsupported)
        self._store: Store | None = None  # The store of the running script.
        self._compiled: dict[bytes, Callable[..., object]] = {}

    def run(self, store: Store, script: Script, keys: Iterable[bytes], args: Iterable[Arg]) -> Reply:
        """Run a script and return its reply, which may be an `ErrorReply`.

        Raises:
            NotImplementedError: The script uses a command or a library function that is not implemented.
        """
        with LOCK:
            if (compiled := self._compiled.get(script.sha1)) is None:
                compiled = self._compiled[script.sha1] = self._compile(script.text)
            # A finalizer or signal handler can start a script in the middle of another.
            outer_store = self._store
            try:
                self._store = store
                return _from_lua(compiled(self._table_from(keys), self._table_from(encode_args(args))))
            finally:
                self._store = outer_store

    def _run_command(self, *args: Any) -> object:
        assert self._store is not None
        try:
            words = [arg if type(arg) is bytes else _format_argument(arg) for arg in args]
        except ErrorReply as error:
            return self._to_lua(error)
        reply = execute(self._store, *words)
        return reply if type(reply) in _SAME_IN_LUA else self._to_lua(reply)

    def _to_lua(self, reply: Reply) -> object:
        if type(reply) is list:
            return self._table_from([item if type(item) in _SAME_IN_LUA else self._to_lua(item) for item in reply])
        if type(reply) is Status:
            return self._table_from({b"ok": bytes(reply)})
        if type(reply) is ErrorReply:
            return self._table_from({b"err": reply.text.encode()})
        return False if reply is None else reply


@cache
def get_interpreter() -> Interpreter:
    """Return the interpreter of this process. Raises `ImportError`."""
    return Interpreter()


def _format_argument(value: Any) -> bytes:
    if type(value) not in _NUMBERS:
        raise ErrorReply("ERR Command arguments must be strings or integers")
    return format_number(value)


def _from_lua(value: Any) -> Reply:
    if isinstance(value, bytes):
        return value
    if value is None or value is False:
        return None
    if isinstance(value, _NUMBERS):
        return int(value) if abs(value) < 2**63 else -(2**63)
    if isinstance(value, BaseException):
        raise value
    if isinstance(text := value[b"err"], bytes):
        return ErrorReply(text.partition(b"\0")[0].replace(b"\r", b" ").replace(b"\n", b" ").decode(errors="replace"))
    if isinstance(text := value[b"ok"], bytes):
        return text
    items: list[Reply] = []
    while (item := value[len(items) + 1]) is not None:
        items.append(item if type(item) is bytes else _from_lua(item))
    return items


def _sha1hex(text: bytes) -> bytes:
    return hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()


def _encode_json(table: Any) -> bytes:
    """Encode a table of strings like `cjson.encode`, which passes bytes through without validating them."""
    if not all(isinstance(part, bytes) for pair in table.items() for part in pair):
        _raise_unsupported(b"cjson.encode of anything but a table of strings")
    fields = {name.decode("latin-1"): text.decode("latin-1") for name, text in table.items()}
    encoded = json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
    return encoded.replace("/", "\\/").replace("\x7f", "\\u007f").encode("latin-1")


def _raise_unsupported(name: bytes) -> None:
    raise NotImplementedError(f"the in-memory server does not support {name.decode()}")
