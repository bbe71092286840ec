"""Connections with latency and faults, and the event loop and the socket through which the connectors use them."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from tests.simulator.world.kernel import Kernel, Process, WaitQueue, current_thread
from tests.simulator.world.server import Server

REPLY_LOSS_RATE = 0.15
"""The share of replies that the fault "lose_replies" drops."""
_MAX_ITERATIONS_PER_INSTANT = 10_000


@dataclass
class Route:
    """The path between a process and the server.

    Attributes:
        is_instant: Whether it has no latency, so that nothing else happens during a series of calls.
        refused_until: Until then, connecting fails.
        silent_until: Until then, data is dropped. Connections that have lost some are reset afterwards.
        lose_reply: Called for each reply. If it returns True, the connection is reset instead.
    """

    is_instant: bool = False
    refused_until: float = 0
    silent_until: float = 0
    lose_reply: Callable[[], bool] = bool


class Network:
    def __init__(self, kernel: Kernel, server: Server, random: Random, latency: float) -> None:
        self.kernel = kernel
        self.server = server
        self.routes = defaultdict[Process, Route](Route)
        self._random = random
        self._latency = latency
        self._connections = defaultdict[Process, list[Connection]](list)

    def connect(self, deliver: Callable[[bytes], None]) -> "Connection":
        """Connect the current process. `deliver` receives its data, and empty bytes at the end."""
        process = current_thread().process
        if self.kernel.now < self.routes[process].refused_until:
            raise ConnectionRefusedError("Connection refused")
        self._connections[process].append(connection := Connection(self, self.routes[process], deliver))
        return connection

    def reset(self, process: Process) -> None:
        for connection in self._connections.pop(process, []):
            connection.reset()

    def cut_off(self, process: Process, until: float) -> None:
        """Reset the connections of a process, and reject new ones for a time."""
        self.routes[process].refused_until = until
        self.reset(process)

    def kill(self, process: Process) -> None:
        """Stop a process and reset its connections."""
        process.is_alive = False
        self.reset(process)

    def arrival_time(self, route: Route) -> float:
        return self.kernel.now + (0 if route.is_instant else self._latency * self._random.uniform(0.2, 1))


class Connection:
    """A byte stream that keeps its order in each direction."""

    def __init__(self, network: Network, route: Route, deliver: Callable[[bytes], None]) -> None:
        self._network = network
        self._route = route
        self._deliver = deliver
        self._client = network.server.connect(current_thread().process.name, self._reply)
        self._last_request_at = self._last_reply_at = 0.0
        self._is_broken = False

    def send(self, data: bytes) -> None:
        self._to_server(self._network.server.receive, self._client, data)

    def close(self) -> None:
        self._to_server(self.reset)

    def reset(self) -> None:
        self._is_broken = True
        self._network.server.disconnect(self._client)
        self._to_client(b"")

    def _reply(self, data: bytes) -> None:
        if self._drops_data():
            return
        if self._route.lose_reply():
            self._break_until(self._network.kernel.now)
        else:
            self._to_client(data)

    def _to_server(self, callback: Callable[..., None], *args: object) -> None:
        if not self._drops_data():
            self._last_request_at = max(self._last_request_at, self._network.arrival_time(self._route))
            self._network.kernel.call_at(self._last_request_at, callback, *args)

    def _to_client(self, data: bytes) -> None:
        self._last_reply_at = max(self._last_reply_at, self._network.arrival_time(self._route))
        self._network.kernel.call_at(self._last_reply_at, self._deliver, data)

    def _drops_data(self) -> bool:
        if not self._is_broken and self._network.kernel.now < self._route.silent_until:
            self._break_until(self._route.silent_until)
        return self._is_broken

    def _break_until(self, time: float) -> None:
        self._is_broken = True
        self._network.kernel.call_at(time, self.reset)


class EventLoop(asyncio.BaseEventLoop):
    """The standard event loop, which waits in the kernel instead of a selector."""

    def __init__(self, network: Network) -> None:
        super().__init__()
        self._network = network
        self._kernel = network.kernel
        self._thread = current_thread()
        self._selector = self
        self._is_waiting = False
        self._iterations = 0

    def time(self) -> float:
        return self._kernel.now

    def run_forever(self) -> None:
        """Leave out the hooks for async generators, which all simulated threads would share."""
        self._thread_id, self._thread = id(self), current_thread()
        asyncio._set_running_loop(self)
        self._stopping = False
        try:
            while not self._stopping:
                self._run_once()  # type: ignore[attr-defined]
        finally:
            asyncio._set_running_loop(None)

    def select(self, timeout: float | None) -> None:
        self._iterations += 1
        if timeout != 0 or self._kernel.is_closed or self._iterations > _MAX_ITERATIONS_PER_INSTANT:
            self._is_waiting, self._iterations = True, 0
            self._thread.block(timeout)
            self._is_waiting = False

    async def create_unix_connection(self, protocol_factory: Any, *_: Any, **__: Any) -> Any:
        protocol = protocol_factory()
        transport = _Transport(self, self._network, protocol)
        protocol.connection_made(transport)
        return transport, protocol

    def _process_events(self, _events: None) -> None:
        """Do nothing: transports receive their data through `call_soon_threadsafe`."""

    def _write_to_self(self) -> None:
        if self._is_waiting:
            self._is_waiting = False
            self._thread.wake()


class _Transport(asyncio.Transport):
    def __init__(self, loop: EventLoop, network: Network, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._loop = loop
        self._protocol = protocol
        self._is_closing = False
        self._connection = network.connect(self._deliver)

    def write(self, data: Any) -> None:
        if not self._is_closing:
            self._connection.send(bytes(data))

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._connection.close()

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._connection.close()
            self._loop.call_soon(self._protocol.connection_lost, None)

    abort = close

    def _deliver(self, data: bytes) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._read, data)

    def _read(self, data: bytes) -> None:
        if not data:
            self.close()
        elif not self._is_closing:
            self._protocol.data_received(data)


class Socket:
    """The part of a blocking socket that the sync connector uses."""

    def __init__(self, network: Network) -> None:
        self._buffer = b""
        self._is_at_end = False
        self._timeout: float | None = None
        self._readers = WaitQueue()
        self._connection = network.connect(self._deliver)

    def settimeout(self, timeout: float | None) -> None:
        self._timeout = timeout

    def send(self, data: bytes) -> int:
        self._connection.send(bytes(data))
        return len(data)

    def recv(self, size: int) -> bytes:
        if not self._readers.wait_for(self._is_readable, self._timeout):
            raise TimeoutError if self._timeout else BlockingIOError
        data, self._buffer = self._buffer[:size], self._buffer[size:]
        return data

    def poll(self, timeout_ms: float) -> bool:
        return self._readers.wait_for(self._is_readable, timeout_ms / 1000)

    def close(self) -> None:
        self._connection.close()

    def _is_readable(self) -> bool:
        return bool(self._buffer) or self._is_at_end

    def _deliver(self, data: bytes) -> None:
        self._buffer += data
        self._is_at_end |= not data
        self._readers.notify_all()
