"""A server with one replica, which can fall behind and then replace it."""

from dataclasses import dataclass, field
from unittest.mock import patch

from echomq.protocol.call import Reply
from echomq.testing.server import lua
from echomq.testing.server.commands import execute
from echomq.testing.server.store import Store
from tests.simulator.history import Write
from tests.simulator.world.server import Client, Server, encode, has_effect, name_command, sent_tokens
from tests.simulator.world.stays import RecordingStore


@dataclass
class _Lag:
    """What has happened since the replica fell behind.

    Attributes:
        is_detached: Whether the replica receives nothing. Otherwise it receives what a `WAIT` asks for, and no more.
        states: The data at the start and after each write, with the changes to jobs that led there.
        offsets: The index in `states` of each connection's last write.
        replicated: The index of the state that the replica has.
    """

    is_detached: bool
    states: list[tuple[bytes, list[Write]]]
    offsets: dict[Client, int] = field(default_factory=dict)
    replicated: int = 0


class ReplicatedServer(Server):
    """Records each write to a job. The replica has every write at once, except between `lag` and `promote`."""

    _store: RecordingStore
    _lag: _Lag | None = None
    replica_count = 1

    def lag(self, *, is_detached: bool) -> None:
        self._lag = self._lag or _Lag(is_detached, [(self._store.dump(), [])])

    def promote(self) -> None:
        """Continue with the replica's data, and with a new replica. The caller has to reset all connections."""
        lag, self._lag = self._lag, None
        if lag is not None:
            for _, writes in lag.states[lag.replicated + 1 :]:
                for write in writes:
                    write.undone_at = self._kernel.now
            self._store.restore(lag.states[lag.replicated][0], self._kernel.now)

    def _respond(self, client: Client, command: list[bytes]) -> bytes:
        if command[0] == b"WAIT":
            return self._wait(client, wanted=int(command[1]), timeout=int(command[2]) / 1000)
        effects = [command] if command[0] == b"SET" else []

        def execute_and_log(store: Store, *words: bytes) -> Reply:
            reply = execute(store, *words)
            if has_effect(words[0], reply):
                effects.append(list(words))
            return reply

        with patch.object(lua, "execute", execute_and_log):
            reply = super()._respond(client, command)
        if effects:
            now, transition = self._kernel.now, name_command(command)
            writes = self._store.record_writes(now, client.name, transition, effects, sent_tokens(command))
            if self._lag:
                self._lag.offsets[client] = len(self._lag.states)
                self._lag.states.append((self._store.dump(), writes))
        return reply

    def _wait(self, client: Client, *, wanted: int, timeout: float) -> bytes:
        """Like Valkey, only wait for the writes of this connection."""
        lag, count = self._lag, 1
        if lag and (offset := lag.offsets.get(client, 0)) > lag.replicated:
            if lag.is_detached:
                count = 0
            else:
                lag.replicated = offset
        return encode(count) if count >= wanted else self._block(client, [], timeout, count)
