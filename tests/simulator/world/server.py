"""The in-memory store behind RESP3, with the commands that need a connection: scripts, BLPOP and pub/sub."""

import hashlib
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from unittest.mock import patch

import hiredis

from echomq.protocol.call import ErrorReply, Reply, Transition
from echomq.protocol.scripts import Script, load_script
from echomq.testing.server import lua
from echomq.testing.server.commands import execute
from echomq.testing.server.lua import get_interpreter
from echomq.testing.server.store import Store
from tests.simulator.world.kernel import EPOCH, Kernel
from tests.support.dumps import contains, flatten

_HELLO = {b"server": b"valkey", b"version": b"8.1.0", b"proto": 3, b"mode": b"standalone", b"role": b"master"}
_OOM = "OOM command not allowed when used memory > 'maxmemory'."
_ALLOCATING = set(b"XADD SET APPEND DECR HSET HSETNX HINCRBY LPUSH LSET RPUSH SADD ZADD".split())
_OTHER_WRITES = set(b"DEL UNLINK PEXPIRE PEXPIREAT HDEL LPOP LREM LTRIM SREM ZREM XTRIM".split())
"""With `_ALLOCATING`, the commands that a real server flags as `write`. Only those have `denyoom` too."""


@dataclass(eq=False)
class Client:
    """The server's side of a connection. `blocked_on` has the keys of its BLPOP, and is empty during a WAIT."""

    name: str
    send: Callable[[bytes], None]
    reader: hiredis.Reader = field(default_factory=hiredis.Reader)
    commands: deque[list[bytes]] = field(default_factory=deque)
    channels: set[bytes] = field(default_factory=set)
    blocked_on: list[bytes] | None = None


class Server:
    """Executes each command in no time. `on_error` receives the errors that no correct client or script causes."""

    replica_count = 0

    def __init__(
        self,
        kernel: Kernel,
        on_error: Callable[[str], None],
        trace: Callable[[str], None] | None,
        store: Store | None = None,
    ) -> None:
        self._trace = trace
        self._kernel = kernel
        self._on_error = on_error
        self._store = store or Store(0)
        self._store.publish = self._publish
        self._scripts: dict[bytes, Script] = {}
        self._clients: list[Client] = []
        self._fenced = defaultdict[bytes, list[tuple[int, list[bytes]]]](list)
        self._blocked: list[Client] = []
        self._awaited = Counter[bytes]()
        self._runnable = deque[Client]()
        self.full_until = 0.0
        self.refuses_until, self.refusal_code = 0.0, "MISCONF"
        self.clock_offset = 0
        self.on_command: Callable[[list[bytes]], None] = lambda _: None
        self.on_bare_token: Callable[[str], object] = lambda _transition: None
        self.after_script: Callable[[float, str, str], None] = lambda _now, _process, _transition: None

    def connect(self, name: str, send: Callable[[bytes], None]) -> Client:
        self._clients.append(client := Client(name, send))
        return client

    def disconnect(self, client: Client) -> None:
        client.commands.clear()
        if client.blocked_on is not None:
            self._end_wait(client)
        if client in self._clients:
            self._clients.remove(client)

    @property
    def connection_count(self) -> int:
        return len(self._clients)

    def receive(self, client: Client, data: bytes) -> None:
        if client in self._clients:
            client.reader.feed(data)
            client.commands.extend(iter(client.reader.gets, False))
            self._runnable.append(client)
            self._run()

    def repeat_stale_writes(self, job_id: str, token: int) -> None:
        """Execute once more what was sent for a job with older tokens, like late copies of calls that were retried."""
        client = Client("stale", lambda _: None)
        client.commands.extend(command for used, command in self._fenced[job_id.encode()] if used < token)
        self._runnable.append(client)
        self._run()

    def close(self) -> None:
        """Break the reference cycle between the server and its store."""
        del self._store.publish

    def flush_scripts(self) -> None:
        self._scripts.clear()

    def evict(self, is_chosen: Callable[[], bool]) -> None:
        """Delete some of the keys that have an expiry, as `volatile-lru` does."""
        for key, entry in self._store.entries():
            if entry.expires_at_ms is not None and is_chosen():
                self._store.delete(key)

    def keys_with(self, *texts: bytes) -> list[str]:
        """Return the keys of queues that have one of the texts in a value, even a compressed one."""
        values = {key: getattr(entry.value, "entries", entry.value) for key, entry in self._store.entries()}
        return [
            key.decode()
            for key, value in values.items()
            if key.startswith(b"emq:") and any(contains(b"\n".join(flatten(value)), text) for text in texts)
        ]

    def permanent_keys(self) -> list[str]:
        return [key.decode() for key, entry in self._store.entries() if entry.expires_at_ms is None]

    def _run(self) -> None:
        self._store.now_ms = (EPOCH + self.clock_offset) * 1000 + int(self._kernel.now * 1000)
        while self._runnable:
            client = self._runnable.popleft()
            replies = []
            while client.commands and client.blocked_on is None:
                replies.append(self._respond(client, client.commands.popleft()))
                self._serve_blocked()
            if data := b"".join(replies):
                client.send(data)

    def _serve_blocked(self) -> None:
        for key in list(filter(self._store.find, self._awaited)):
            for client in list(self._blocked):
                if key in (client.blocked_on or ()):
                    if not (popped := self._pop([key])):
                        break
                    self._unblock(client, popped)

    def _respond(self, client: Client, command: list[bytes]) -> bytes:
        self.on_command(command)
        is_refusing = self._kernel.now < self.refuses_until and client.name != "operator"
        match command:
            case [name, *_] if is_refusing and self._is_refused(name):
                return encode(self._refusal)
            case [b"BLPOP", *keys, timeout]:
                popped = self._pop(keys)
                return encode(popped) if popped else self._block(client, keys, float(timeout), None)
            case [b"WAIT", wanted, timeout_ms]:
                return self._block(client, [], int(timeout_ms) / 1000, 0) if int(wanted) else encode(0)
            case [b"SUBSCRIBE" | b"UNSUBSCRIBE" as name, *channels]:
                change = client.channels.update if name == b"SUBSCRIBE" else client.channels.difference_update
                change(channels)
                return b"".join(_push(name.lower(), channel, len(client.channels)) for channel in channels)
            case [b"HELLO", *_]:
                return encode(_HELLO)
        if is_refusing:
            reply = self._execute_while_refusing(command)
        else:
            is_full = self._kernel.now < self.full_until
            reply = self._execute_while_full(command) if is_full else self._execute(command)
        if command[0] == b"EVALSHA":
            self._record(client, command, reply)
        if command[0] in (b"EVAL", b"EVALSHA"):
            self.after_script(self._kernel.now, client.name, name_command(command))
        if isinstance(reply, ErrorReply) and reply.code in ("ERR", "WRONGTYPE"):
            self._on_error(f"the server replied {reply.text}")
        return encode(reply)

    def _record(self, client: Client, command: list[bytes], reply: Reply) -> None:
        end = 3 + int(command[2])
        keys, arguments = command[3:end], command[end:]
        for job_id, token in sent_tokens(command).items() if client.name.startswith("worker") else ():
            if b":" not in token:
                self.on_bare_token(name_command(command))
            if arguments[:2] == [job_id, token] and any(key.endswith(b":job:" + job_id) for key in keys):
                self._fenced[job_id].append((int(token.partition(b":")[0]), command))
        if self._trace is not None:
            words = b" ".join(word[:40] for word in keys[:1] + arguments)
            self._trace(f"{client.name} {name_command(command)} {words!r:.250} -> {reply!r:.250}")

    @property
    def _refusal(self) -> ErrorReply:
        return ErrorReply(f"{self.refusal_code} The server accepts no writes.")

    def _is_refused(self, name: bytes) -> bool:
        """A real server that cannot write to its disk also rejects PING."""
        is_write = name in _ALLOCATING or name in _OTHER_WRITES or name == b"BLPOP"
        return is_write or (name, self.refusal_code) == (b"PING", "MISCONF")

    def _execute_while_refusing(self, command: list[bytes]) -> Reply:
        """Let a script run until its first write."""
        execute = vars(lua)["execute"]  # A subclass may have replaced it too.

        def execute_if_allowed(store: Store, name: bytes, *words: bytes) -> Reply:
            return self._refusal if self._is_refused(name) else execute(store, name, *words)

        with patch.object(lua, "execute", execute_if_allowed):
            return self._execute(command)

    def _execute_while_full(self, command: list[bytes]) -> Reply:
        """Reject what needs memory, unless it is in a script that has already written."""
        has_written, execute = False, vars(lua)["execute"]  # A subclass may have replaced it too.

        def execute_if_allowed(store: Store, name: bytes, *words: bytes) -> Reply:
            nonlocal has_written
            if name in _ALLOCATING and not has_written:
                return ErrorReply(_OOM)
            has_written = has_written or name in _OTHER_WRITES
            return execute(store, name, *words)

        with patch.object(lua, "execute", execute_if_allowed):
            return ErrorReply(_OOM) if command[0] in _ALLOCATING else self._execute(command)

    def _execute(self, command: list[bytes]) -> Reply:
        reply: Reply
        match command:
            case [b"EVALSHA", digest, *words]:
                script = self._scripts.get(digest)
                reply = self._evaluate(script, words) if script else ErrorReply("NOSCRIPT No matching script.")
            case [b"EVAL", text, *words]:
                reply = self._evaluate(self._load(text), words)
            case [b"SCRIPT", b"LOAD", text]:
                reply = self._load(text).sha1
            case [b"SET", key, value, b"NX"]:
                reply = None if self._store.find(key) else execute(self._store, b"SET", key, value)
            case [b"PUBSUB", b"NUMSUB", channel]:
                reply = [channel, sum(channel in client.channels for client in self._clients)]
            case [b"ROLE"]:
                reply = [b"master", 0, [[b"replica", b"6379", b"0"]] * self.replica_count]
            case [b"INFO", *_]:
                lines = ["maxmemory_policy:noeviction", "role:master", f"connected_slaves:{self.replica_count}"]
                lines += [
                    "slave0:ip=replica,port=6379,state=online,offset=0,lag=0",
                    "repl_backlog_active:1",
                ] * self.replica_count
                reply = "".join(f"{line}\r\n" for line in lines).encode()
            case _:
                reply = execute(self._store, *command)
        return reply

    def _load(self, text: bytes) -> Script:
        script = _to_script(text)
        return self._scripts.setdefault(script.sha1, script)

    def _evaluate(self, script: Script, words: list[bytes]) -> Reply:
        end = int(words[0]) + 1
        return get_interpreter().run(self._store, script, words[1:end], words[end:])

    def _pop(self, keys: list[bytes]) -> Reply:
        for key in keys:
            if self._store.find(key):
                return [key, execute(self._store, b"LPOP", key)]
        return None

    def _block(self, client: Client, keys: list[bytes], timeout: float, reply_at_timeout: Reply) -> bytes:
        client.blocked_on = keys
        self._blocked.append(client)
        self._awaited.update(keys)
        self._kernel.call_at(self._kernel.now + timeout, self._time_out, client, keys, reply_at_timeout)
        return b""

    def _end_wait(self, client: Client) -> None:
        self._awaited -= Counter(client.blocked_on)
        client.blocked_on = None
        self._blocked.remove(client)

    def _unblock(self, client: Client, reply: Reply) -> None:
        self._end_wait(client)
        self._runnable.append(client)
        client.send(encode(reply))

    def _time_out(self, client: Client, keys: list[bytes], reply: Reply) -> None:
        if client.blocked_on is keys:
            self._unblock(client, reply)
            self._run()

    def _publish(self, channel: bytes, payload: bytes) -> int:
        subscribers = [client for client in self._clients if channel in client.channels]
        for client in subscribers:
            client.send(_push(b"message", channel, payload))
        return len(subscribers)


def name_command(command: list[bytes]) -> str:
    """Return the name of the transition, or else of the command."""
    if transition := _find_transition(command):
        return transition.name
    return "script" if command[0] in (b"EVAL", b"EVALSHA") else command[0].decode()


def sent_tokens(command: list[bytes]) -> dict[bytes, bytes]:
    """Return the fencing tokens in a command, by the id of their job."""
    transition = _find_transition(command)
    if transition is None or "token" not in (names := (*transition.args, *transition.more_args)):
        return {}
    keys, arguments = command[3 : 3 + int(command[2])], command[3 + int(command[2]) :]
    fixed, groups = transition.name_args(arguments)
    tokens = [each["token"] for each in (fixed, *groups) if "token" in each]
    if "id" in names:
        job_ids = [each["id"] for each in (fixed, *groups) if "id" in each]
    else:
        job_ids = [keys[transition.keys.index("job")].rpartition(b":")[2]]
    return {job_id: token for job_id, token in zip(job_ids, tokens, strict=False) if token}


def has_effect(name: bytes, reply: Reply) -> bool:
    """Return whether a command has changed the data, so that a real server would replicate it."""
    return name in _ALLOCATING or (name in _OTHER_WRITES and bool(reply))


def _find_transition(command: list[bytes]) -> Transition | None:
    if command[0] == b"EVAL":
        return _transitions().get(_to_script(command[1]).sha1)
    return _transitions().get(command[1]) if command[0] == b"EVALSHA" else None


@cache
def _to_script(text: bytes) -> Script:
    return Script(text, hashlib.sha1(text).hexdigest().encode(), ())


@cache
def _transitions() -> dict[bytes, Transition]:
    """Return the transitions by the digest of their script."""
    modules = [module for name, module in sys.modules.items() if name.startswith("echomq.protocol.")]
    transitions = [value for module in modules for value in vars(module).values() if isinstance(value, Transition)]
    found = {}
    for transition in transitions:
        with suppress(OSError):  # A plain command has no script.
            found[load_script(transition, standalone=True).sha1] = transition
    return found


def _push(*items: object) -> bytes:
    return b">" + encode(list(items))[1:]


def encode(reply: object) -> bytes:
    if isinstance(reply, bytes):
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    if isinstance(reply, list):
        return b"*%d\r\n%b" % (len(reply), b"".join(map(encode, reply)))
    if isinstance(reply, dict):
        return b"%%%d\r\n%b" % (len(reply), b"".join(encode(key) + encode(value) for key, value in reply.items()))
    if isinstance(reply, ErrorReply):
        return b"-%b\r\n" % reply.text.encode()
    assert reply is None, reply
    return b"_\r\n"


class CountingServer(Server):
    """Counts commands as a real server does, including those that scripts call.

    Attributes:
        calls: By transition or command.
        commands: The same, plus the commands of each transition.
    """

    def __init__(self, kernel: Kernel, on_error: Callable[[str], None]) -> None:
        super().__init__(kernel, on_error, None)
        self.calls, self.commands = Counter[str](), Counter[str]()

    def _respond(self, client: Client, command: list[bytes]) -> bytes:
        name = name_command(command)
        self.calls[name] += 1
        self.commands[name] += 1

        def count(store: Store, *words: bytes) -> Reply:
            self.commands[name] += 1
            return execute(store, *words)

        with patch.object(lua, "execute", count):
            return super()._respond(client, command)
