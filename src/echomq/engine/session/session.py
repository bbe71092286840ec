"""Opens and closes an application's connections, for `with app:`, `app.open()` and `app.close()`.

A `Session` holds all state that is tied to one server: the connections, the lease of the *node id* that makes this
process's job ids unique, an estimate of the server's clock, the circuit breaker for enqueues, and the *result waiters*,
which wait on pub/sub for jobs to finish. A closed session cannot be reopened.

Each application has one `SessionManager`, which replaces the session when the application is reopened or when a test
substitutes its own server. Tasks, job handles and queue clients outlive sessions, so they look up the current session
on every call.
"""

import asyncio
import logging
import os
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import cached_property, partial
from typing import Final, Protocol

from msgspec import Struct
from msgspec.structs import replace

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq._utils.event_loop import run_in_thread
from echomq._utils.locks import ForkSafeLock
from echomq._utils.log_throttle import LogThrottle
from echomq.connector.address import parse_endpoint
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.aio.long_poll import LongPollConnection
from echomq.connector.aio.pubsub import AsyncPubSub
from echomq.connector.durability import durable_options, lenient_options
from echomq.connector.isolation import block_real_servers
from echomq.connector.options import ConnectionOptions, DefaultDurability, Durability
from echomq.connector.sync.connector import SyncConnector
from echomq.engine.session.breaker import CircuitBreaker
from echomq.engine.session.connections import (
    AsyncConnectionManager,
    ServerAddress,
    SyncConnectionManager,
)
from echomq.engine.session.node_id_lease import NodeIdLease
from echomq.engine.session.registrar import QueueRegistrar
from echomq.engine.session.results.async_waiter import AsyncResultWaiter
from echomq.engine.session.results.sync_waiter import SyncResultWaiter
from echomq.engine.session.server_clock import ServerClock
from echomq.engine.tasks.status import TEST_SERVER
from echomq.errors import DisconnectedError, EchoMQError
from echomq.protocol.ids import JobId
from echomq.protocol.keys import NODES_KEY, QueueKeys
from echomq.protocol.results.calls import get_result
from echomq.serialization.encryption import NO_KEYS, Keyring

# How long `with app:` waits for a close that is in progress. The limit is needed because that close never finishes if
# the waiting thread has interrupted it, or if the process has forked in the middle of it.
_CLOSE_WAIT_S: Final = 10.0
_QUICK_RECONNECT_DELAY_S: Final = 0.25

_log: Final = logging.getLogger("echomq.connector")
_keep_open = False


def keep_sessions_open() -> None:
    """Stop `with app:` from closing any application in this process.

    Worker and task processes call this, so that a task that uses `with app:` does not disconnect later tasks.
    """
    global _keep_open  # noqa: PLW0603 - process-wide by design
    _keep_open = True


@contextmanager
def _tolerate_outage() -> Iterator[None]:
    """Log instead of raising if the server is unreachable. Errors that waiting cannot fix still propagate."""
    try:
        yield
    except DisconnectedError as error:
        if isinstance(error.__cause__, ssl.SSLCertVerificationError):
            raise
        _log.warning("Starting without a server connection, will connect later: %s", error)


class WritePolicy(Struct, frozen=True):
    """How long an enqueue is retried, and whether writes wait for the disk or replicas."""

    retry_timeout_s: float
    durability: Durability


class ClientHook(Protocol):
    """Lets a test run jobs in place of a worker. Tasks, workflows and their handles call it."""

    def on_write(self, new_jobs: int = 0) -> None:
        """Run after a write that can make a job ready, and after the middleware around that write."""
        ...

    async def aon_write(self, new_jobs: int = 0) -> None:
        """Asynchronous version of `on_write`."""
        ...

    def on_wait(self, timeout_ms: int | None) -> int | None:
        """Run before a wait for a result, and return the timeout to use."""
        ...

    async def aon_wait(self, timeout_ms: int | None) -> int | None:
        """Asynchronous version of `on_wait`."""
        ...


class Session:
    """The connections, node id lease, server clock and result waiters for one server. Connects lazily."""

    def __init__(
        self,
        address: ServerAddress,
        options: ConnectionOptions,
        node_id_lease: NodeIdLease,
        policy: WritePolicy,
        *,
        clock: Clock = SYSTEM_CLOCK,
        fakes: tuple[AsyncConnector, SyncConnector] | None = None,
    ) -> None:
        async_fake, sync_fake = fakes or (None, None)
        self.address = address
        self.node_id_lease = node_id_lease
        self.options = options
        self.durability = policy.durability
        durable = None
        if self.durability.level != "memory":
            durable = durable_options(options, self.durability, is_embedded=address.url is None)
        elif isinstance(self.durability, DefaultDurability) and address.url is not None and fakes is None:
            durable = lenient_options(options)
        # The server may have lost the node id lease while it was unreachable, so renew the lease after reconnecting.
        # Requiring that as soon as the connection is lost would stop the process from creating job ids in an outage.
        on_reconnect = node_id_lease.require_renewal
        self.aio = AsyncConnectionManager(address, options, async_fake, durable=durable, on_reconnect=on_reconnect)
        self.sync = SyncConnectionManager(address, options, sync_fake, durable=durable, on_reconnect=on_reconnect)
        self.registrar = QueueRegistrar(self.sync)
        self.retry_timeout_s = policy.retry_timeout_s
        self.breaker = CircuitBreaker(self._probe)
        self.retry_log = LogThrottle(initial=5, maximum=60)
        self.server_clock = ServerClock(self.aio, self.sync, clock=clock)
        # The keys by queue name, cached so that later enqueues can skip the lookup of the queue's shards.
        self.queue_keys: dict[str, QueueKeys] = {}
        # By queue, the monotonic time at which a producer next stores the declared limits. Infinite once they are
        # stored.
        self.limits_due_at: dict[str, float] = {}
        # By queue, the monotonic time at which a producer next asks the server to record discarded jobs.
        self.subscribed_until: dict[str, float] = {}
        # By task and queue, the monotonic time at which a producer next checks that it may enqueue by name.
        self.references_due_at: dict[tuple[str, str], float] = {}
        # When the server is out of memory, a producer deletes records of finished jobs. If that has freed nothing, the
        # producer does not try again before this monotonic time.
        self.make_room_at = 0.0
        self.hook: ClientHook | None = None
        # Close further connections of the application, such as those to the outbox's databases.
        self.on_disconnect: set[Callable[[], None]] = set()
        self.is_simulated = fakes is not None
        self.is_closed = False
        # There is one result waiter for each cluster node. A node's address changes in a failover, so each waiter is
        # listed with a queue's key prefix instead, and belongs to whichever node owns that key.
        self._waiters_by_loop: dict[asyncio.AbstractEventLoop, list[tuple[bytes, AsyncResultWaiter]]] = {}
        self._waiters_by_pid: dict[int, list[tuple[bytes, SyncResultWaiter]]] = {}

    @property
    def is_connected(self) -> bool:
        """Whether the running event loop has a live connection."""
        connector = self.aio.existing_connector
        return connector is not None and connector.is_connected

    @cached_property
    def can_fail_over(self) -> bool:
        """Whether the server is reached over a network, where even a single address may lead to a promoted replica."""
        url = self.address.url
        return url is not None and not self.is_simulated and parse_endpoint(url).seeds[0].unix_path is None

    def _probe(self, keys: QueueKeys | None) -> bool:
        """Test for the circuit breaker whether the server accepts writes again, and raise if it does not.

        The test deletes something that does not exist. That changes nothing, but the server pauses or refuses it like
        any other write. The exception is a server that is out of memory, which accepts deletions.

        Returns whether the success holds for all queues.
        """
        if self.is_simulated:
            return True
        self.address.reattach()
        writer = self.sync.writer
        is_durable = self.durability.level != "memory"
        # Probe on a new connection, except in a cluster, where a new connector could wait for the very node that is
        # silent.
        is_shared = writer.has_reached_server and not writer.is_single_node
        with (
            nullcontext(writer.connector()) if is_shared else closing(writer.create_connector(connect=True))
        ) as connector:
            is_alone = len(connector.primaries()) == 1
            if keys is not None:
                connector.command("DEL", keys.barrier, key=keys.barrier)
                # A raw command does not wait for the disk or the replicas, but every call on the writer does. So read
                # the result of a job that does not exist.
                if is_durable:
                    connector.run(get_result(keys, JobId.from_snowflake(0)))
            elif is_alone:
                connector.command("ZREM", NODES_KEY, "", key=NODES_KEY)
        return is_alone and not is_durable

    async def aprobe(self, keys: QueueKeys) -> None:
        """Send a queue the same test write as `_probe`, on the running loop's connections, and raise its error."""
        if self.is_simulated:
            return
        await self.aio.command("DEL", keys.barrier, key=keys.barrier)
        if self.durability.level != "memory":
            await self.aio.writer.run(get_result(keys, JobId.from_snowflake(0)))

    def is_ready(self, timeout_ms: int) -> bool:
        """Return whether the server replies to PING in time.

        Uses its own connection, so that it never waits for other threads.
        """
        self.address.check_settings()  # A configuration error must not be reported as an outage.
        try:
            with closing(self.create_sync_connector()) as connector:
                connector.command("PING", reply_timeout_ms=timeout_ms)
        except EchoMQError as error:
            _log.debug("Readiness check failed: %r", error)
            return False
        return not self.is_closed

    async def ais_ready(self, timeout_ms: int) -> bool:
        """Asynchronous version of `is_ready`."""
        self.address.check_settings()
        try:
            # A short reply timeout would drop the shared connection, and with it the calls of other tasks.
            async with asyncio.timeout(timeout_ms / 1000):
                await self.aio.command("PING")
        except (EchoMQError, TimeoutError) as error:
            _log.debug("Readiness check failed: %r", error)
            return False
        return True

    @property
    def disconnects(self) -> int:
        """A number that changes when an asynchronous connection is lost. Safe to read from any thread."""
        return self.aio.disconnects + self.aio.writer.disconnects

    def create_sync_connector(self) -> SyncConnector:
        """Return a synchronous connector with its own connection. The caller must close it."""
        return self.sync.create_connector()

    def create_async_connector(self) -> AsyncConnector:
        """Return a connector with its own connections that reconnects quickly. The caller must close it."""
        return self.aio.create_connector(max_reconnect_delay_s=_QUICK_RECONNECT_DELAY_S)

    async def create_long_poll(self, keys: QueueKeys) -> LongPollConnection:
        """Return a dedicated connection that waits for the jobs of a queue. The caller must close it."""
        return (await self.aio.connector()).long_poll(keys.wake)

    async def create_pubsub(self, key: bytes | None = None) -> AsyncPubSub:
        """Return a dedicated pub/sub connection, on the owner of `key` if one is given. The caller must close it."""
        return (await self.aio.connector()).pubsub(key)

    async def aresult_waiter(self, keys: QueueKeys) -> AsyncResultWaiter:
        """Return the running event loop's result waiter for the cluster node that owns a queue."""
        connector = await self.aio.connector()
        loop = asyncio.get_running_loop()
        waiters = self._waiters_by_loop.get(loop)
        if waiters is None or any(waiter.pubsub.is_closed for _, waiter in waiters):
            for other_loop in tuple(self._waiters_by_loop):
                if other_loop.is_closed():
                    self._waiters_by_loop.pop(other_loop, None)
            waiters = self._waiters_by_loop[loop] = []
        for followed, waiter in waiters:  # Includes waiters that other tasks add during the awaits.
            with suppress(EchoMQError):  # If no cluster node is reachable, any waiter will do. Waiters retry.
                if followed != keys.base and await connector.node_for(followed) != await connector.node_for(keys.base):
                    continue
            return waiter
        waiter = AsyncResultWaiter(self.aio, connector.pubsub(keys.base))
        waiters.append((keys.base, waiter))
        return waiter

    def result_waiter(self, keys: QueueKeys) -> SyncResultWaiter:
        """Return this process's result waiter for the cluster node that owns a queue."""
        waiters = self._waiters_by_pid.setdefault(os.getpid(), [])
        for followed, waiter in waiters:
            with suppress(EchoMQError):
                if followed != keys.base and self.sync.node_for(followed) != self.sync.node_for(keys.base):
                    continue
            return waiter
        waiters.append((keys.base, SyncResultWaiter(self.sync, keys)))
        return self.result_waiter(keys)  # If several threads have added a waiter, all use the first.

    async def aclose(self) -> None:
        """Release the node id, wait for in-flight calls and disconnect. Idempotent."""
        try:
            if (release := self.node_id_lease.release()) is not None:
                with suppress(EchoMQError):  # The lease expires by itself.
                    if self.aio.existing_connector is not None:
                        await self.aio.run(release)
                    else:
                        await run_in_thread(partial(self.sync.run, release))
            await self.aio.close()
        finally:
            # Finish even if cancelled: a half-closed session rejects calls but would not be replaced.
            await run_in_thread(self.disconnect, defer_cancel=True)

    def close(self) -> None:
        """Release the node id and disconnect. Idempotent."""
        if (release := self.node_id_lease.release()) is not None:
            with suppress(EchoMQError):
                self.sync.run(release)
        self.disconnect()

    def disconnect(self) -> None:
        """Close all connections without releasing the node id. May block."""
        self.registrar.close()
        self.aio.close_nowait()
        for _, waiter in self._waiters_by_pid.get(os.getpid(), ()):
            waiter.close()
        for close in tuple(self.on_disconnect):
            close()
        self.sync.close()
        self.address.close()
        self.is_closed = True


class SessionManager:
    """Holds the current session and reference-counts `with app:` scopes across threads and event loops.

    The last scope to exit closes the session. A scope entered during that close waits for it and opens a new session.
    """

    def __init__(
        self,
        address_factory: Callable[[], ServerAddress],
        options: ConnectionOptions,
        *,
        policy: WritePolicy,
        namespace: str | None,
        keyring: Keyring = NO_KEYS,
    ) -> None:
        self.namespace = namespace
        self.keyring = keyring
        self.current = Session(address_factory(), options, NodeIdLease(), policy)
        self._address_factory = address_factory
        self._options = options
        self._policy = policy
        self._is_overridden = False
        self._lock = ForkSafeLock()
        self._scopes = 0
        self._close_done: threading.Event | None = None  # Present while the last scope is closing the session.

    @property
    def is_overridden(self) -> bool:
        """Whether a test has replaced the server."""
        return self._is_overridden

    def node_id_lease(self) -> NodeIdLease:
        """Return the node id lease of the current session."""
        return self.current.node_id_lease

    def now_ms(self) -> int:
        """Return the current server's time in Unix milliseconds."""
        return self.current.server_clock.now_ms()

    async def anow_ms(self) -> int:
        """Asynchronous version of `now_ms`."""
        return await self.current.server_clock.anow_ms()

    def describe_server(self) -> str:
        """Describe the current server for logs and error messages."""
        if self._is_overridden:
            return TEST_SERVER
        return f"{self.current.address}{'' if self.namespace is None else f' (namespace {self.namespace})'}"

    def open(self) -> None:
        """Connect to the server, starting a new session if the current one is closed."""
        self._ensure_session().sync.connector(connect=True)

    async def aopen(self) -> None:
        """Asynchronous version of `open`."""
        await self._ensure_session().aio.connector(connect=True)

    def close(self) -> None:
        """Close the session regardless of open scopes."""
        self._reset_scopes()
        if not self._is_overridden:
            self.current.close()

    async def aclose(self) -> None:
        """Asynchronous version of `close`."""
        self._reset_scopes()
        if not self._is_overridden:
            await self.current.aclose()

    def enter(self) -> None:
        """Enter a scope and try to connect."""
        try:
            if (close_done := self._add_scope()) is not None:
                close_done.wait(_CLOSE_WAIT_S)
            with _tolerate_outage():
                self.open()
        except BaseException:
            self.exit()
            raise

    async def aenter(self) -> None:
        """Asynchronous version of `enter`."""
        if (close_done := self._add_scope()) is not None:
            try:
                await run_in_thread(partial(close_done.wait, _CLOSE_WAIT_S))
            except BaseException:
                self._remove_scope()  # Do not start a second close while the first is running.
                raise
        try:
            with _tolerate_outage():
                await self.aopen()
        except BaseException:
            await self.aexit()
            raise

    def exit(self) -> None:
        """Exit a scope, and close the session if it was the last one."""
        with self._exit_scope() as should_close:
            if should_close:
                self.current.close()

    async def aexit(self) -> None:
        """Asynchronous version of `exit`."""
        with self._exit_scope() as should_close:
            if should_close:
                await self.current.aclose()

    @contextmanager
    def keep_open(self) -> Iterator[None]:
        """Prevent other scopes from closing the session, without closing it on exit.

        Workers use this because a task may run `with app:` itself.
        """
        self._add_scope()
        try:
            yield
        finally:
            self._remove_scope()

    @contextmanager
    def override(
        self,
        url: str | None = None,
        *,
        fakes: tuple[AsyncConnector, SyncConnector] | None = None,
        clock: Clock = SYSTEM_CLOCK,
    ) -> Iterator[None]:
        """Temporarily use a test server or fake connectors. The previous session stays open and is restored on exit.

        Closing the application has no effect meanwhile, because the code under test may close it before the test has
        made its assertions. Any other application that tries to reach a real server raises `ValidationError`.
        """
        address = ServerAddress(url, home=None, environ={})
        node_id_lease = NodeIdLease(clock=clock)
        policy = replace(self._policy, durability=Durability("memory"))  # Test servers have no disk or replicas.
        session = Session(address, ConnectionOptions(), node_id_lease, policy, clock=clock, fakes=fakes)
        previous = self.current, self._is_overridden
        self.current, self._is_overridden = session, True
        try:
            with block_real_servers():
                yield
        finally:
            self.current, self._is_overridden = previous
            session.disconnect()

    def _ensure_session(self) -> Session:
        with self._lock:
            if self.current.is_closed:
                # The lease object remembers the last job id that it created, which keeps later ids in order.
                self.current = Session(self._address_factory(), self._options, self.current.node_id_lease, self._policy)
            return self.current

    def _add_scope(self) -> threading.Event | None:
        with self._lock:
            self._scopes += 1
            return self._close_done

    def _remove_scope(self) -> None:
        with self._lock:
            self._scopes = max(0, self._scopes - 1)

    def _reset_scopes(self) -> None:
        with self._lock:
            self._scopes = 0

    @contextmanager
    def _exit_scope(self) -> Iterator[bool]:
        """Yield whether the caller must close the session. New scopes wait until it has."""
        done = threading.Event()
        with self._lock:
            self._scopes = max(0, self._scopes - 1)
            should_close = not (self._scopes or _keep_open or self._is_overridden)
            if should_close:
                self._close_done = done
        try:
            yield should_close
        finally:
            done.set()
            with self._lock:
                if self._close_done is done:
                    self._close_done = None
