"""Tells over HTTP how a worker is: `/live` and `/ready`, each 200 or 503, with the counters as JSON.

A few lines of HTTP/1.1, for probes on the same machine: one request for each connection, small, answered at once or not
at all. Nothing that is sent changes anything, and nothing of a job is told.

How this process is, as it says itself when it is asked.

Judges from a worker's signs of life whether it is well. No I/O.

A worker is judged by whether it asks for work while it has room for it: one whose slots are all taken asks for nothing,
and is well. Since a slot may have become free only just now, what counts is for how long there has been room.
Not well is one whose slots are all kept by handlers that it has given up: only a restart frees them.

Whether a worker process is well, as it says itself.
"""

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import asdict
from http import HTTPStatus
from typing import Final

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.app import EchoMQ
from echomq.worker import Worker
from echomq.worker.runtime.config import RuntimeConfig
from echomq.worker.runtime.log_config import LOG
from echomq.worker.stats import ConsumerHealth, rss_bytes

__all__ = ["LOOK_EVERY_S", "Ask", "Checkup", "HealthReport", "Watchdog", "build_response", "serve_health"]


class HealthReport(msgspec.Struct, frozen=True, kw_only=True, tag="pulse"):
    """What a process says of itself. `why_dead` and `why_unready` are sentences, empty when all is well.

    `rss_bytes` is the memory that it uses.
    """

    pid: int
    why_dead: str = ""
    why_unready: str = ""
    running: int = 0
    rss_bytes: int = 0
    counts: dict[str, int] = {}


Ask = Callable[[], Awaitable[Sequence[HealthReport]]]
"""Returns how each process is, at least one."""

_HEAD_BYTES_MAX: Final = 8_192
_CONNECTIONS_MAX: Final = 16
_PATIENCE_S: Final = 5.0


@contextlib.asynccontextmanager
async def serve_health(ask: Ask, host: str, port: int) -> AsyncIterator[None]:
    """Answer on this address while the block runs. Port 0 is any that is free, which the log tells.

    Raises OSError, which names the port and its flag.
    """
    open_now = 0

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal open_now
        open_now += 1
        try:
            if open_now <= _CONNECTIONS_MAX:
                async with asyncio.timeout(_PATIENCE_S):
                    head = await reader.readuntil(b"\r\n\r\n")
                    writer.write(await build_response(head, ask))
                    await writer.drain()
        except (OSError, EOFError, TimeoutError, asyncio.LimitOverrunError):
            pass  # whoever asked has left, is too slow, or sent what is no question
        finally:
            open_now -= 1
            writer.close()

    try:
        server = await asyncio.start_server(serve, host, port, limit=_HEAD_BYTES_MAX)
    except OSError as error:
        raise OSError(f"--health-port {port} cannot be had: {error.strerror or error}") from error
    at = ", ".join(f"http://{sock.getsockname()[0]}:{sock.getsockname()[1]}" for sock in server.sockets)
    LOG.info("health is told at %s, /live and /ready", at)
    try:
        yield
    finally:
        server.close()


async def build_response(head: bytes, ask: Ask) -> bytes:
    """Return the response to a request's head."""
    method, _, rest = head.partition(b" ")
    path = rest.partition(b" ")[0].partition(b"?")[0]
    if path not in (b"/live", b"/ready"):
        return _response(HTTPStatus.NOT_FOUND, {"why": ["ask for /live or /ready"]})
    if method not in (b"GET", b"HEAD"):
        return _response(HTTPStatus.METHOD_NOT_ALLOWED, {"why": ["ask by GET or HEAD"]})
    pulses = await ask()
    why = [pulse.why_dead for pulse in pulses if pulse.why_dead]
    if path == b"/ready" and not why and all(pulse.why_unready for pulse in pulses):
        why = [pulse.why_unready for pulse in pulses]
    counts: Counter[str] = Counter()
    for pulse in pulses:
        counts.update(pulse.counts)
    said = {
        "ok": not why,
        "why": why,
        "running": sum(pulse.running for pulse in pulses),
        "counts": counts,
        "processes": pulses,
    }
    status = HTTPStatus.SERVICE_UNAVAILABLE if why else HTTPStatus.OK
    return _response(status, said, has_body=method == b"GET")


def _response(status: HTTPStatus, said: dict[str, object], *, has_body: bool = True) -> bytes:
    body = msgspec.json.encode(said) + b"\n"
    head = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        "Cache-Control: no-store\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + (body if has_body else b"")


LOOK_EVERY_S: Final = 1.0


class Watchdog:
    """Remembers when each queue was last seen to be well. `look` is to be called each second."""

    def __init__(self, *, stall_ms: int) -> None:
        self._stall_ms = stall_ms
        self._fine_ms: dict[str, int] = {}
        self._clogged_ms: int | None = None

    def look(self, vitals: Sequence[ConsumerHealth], now_ms: int) -> str:
        """Return why the worker is dead, in a sentence; empty while it is well."""
        why = self.why_clogged(vitals, now_ms)
        for each in vitals:
            fine_ms = max(self._fine_ms.get(each.queue, now_ms), each.last_fetch_ms) if each.has_capacity else now_ms
            self._fine_ms[each.queue] = fine_ms
            if each.crash:
                why = f"queue {each.queue}: a part of the worker crashed: {each.crash}"
            elif now_ms - fine_ms > self._stall_ms and not why:
                for_s = (now_ms - fine_ms) / 1000
                why = f"queue {each.queue}: no jobs were asked for in {for_s:.0f} s, though there is room"
        return why

    def why_clogged(self, vitals: Sequence[ConsumerHealth], now_ms: int) -> str:
        """Return a sentence when all slots have been stuck for too long; empty else."""
        if not vitals or sum(each.stuck for each in vitals) < vitals[0].slots:
            self._clogged_ms = None
        elif self._clogged_ms is None:
            self._clogged_ms = now_ms
        elif now_ms - self._clogged_ms > self._stall_ms:
            return "each slot is kept by a handler that was given up and does not end"
        return ""


class Checkup:
    """Looks after one worker in its loop."""

    def __init__(self, app: EchoMQ, worker: Worker, *, stall_ms: int) -> None:
        self.stall_ms = stall_ms
        self._app = app
        self._worker = worker
        self._watchdog = Watchdog(stall_ms=stall_ms)
        self._has_begun = False

    def pulse(self) -> HealthReport:
        """Return how it is now."""
        worker = self._worker
        return HealthReport(
            pid=os.getpid(),
            why_dead=self._look(),
            why_unready=self._why_unready(),
            running=worker.running,
            rss_bytes=rss_bytes(),
            counts=asdict(worker.stats),
        )

    async def look_again_and_again(self) -> None:
        """Keep the watchdog's memory fresh."""
        while True:
            self._look()
            await asyncio.sleep(LOOK_EVERY_S)

    @contextlib.asynccontextmanager
    async def told(self, plan: RuntimeConfig) -> AsyncIterator[None]:
        """Tell it over HTTP while the block runs, if the plan says where."""
        if plan.health_port is None:
            yield
            return

        async def ask() -> Sequence[HealthReport]:
            return [self.pulse()]

        async with serve_health(ask, plan.health_host, plan.health_port):
            yield

    def _look(self) -> str:
        vitals = self._worker.health()
        if self._worker.is_stopping:  # it asks for nothing any more, as it should
            vitals = [each for each in vitals if each.crash]
        self._has_begun = self._has_begun or bool(vitals)
        return self._watchdog.look(vitals, SYSTEM_CLOCK.monotonic_ms())

    def _why_unready(self) -> str:
        if self._worker.is_stopping:
            return "the worker is stopping"
        if not self._worker.health():
            return "the worker has ended" if self._has_begun else "the worker has not begun yet"
        if not self._app.session.is_connected:
            return "there is no connection to the server"
        return ""
