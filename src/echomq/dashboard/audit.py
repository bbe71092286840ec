"""The record of who did what in the dashboard."""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated, Final, Literal

import msgspec
from starlette.requests import Request

from echomq.app import EchoMQ
from echomq.dashboard.formatting import clip
from echomq.errors import EchoMQError
from echomq.protocol.monitoring.calls import append_audit, read_audit

__all__ = ["MAX_ENTRIES", "MAX_TARGET_FIELDS", "AuditEntry", "Outcome", "read_entries", "record"]

MAX_ENTRIES: Final = 1_000
MAX_TARGET_FIELDS: Final = 12

Outcome = Literal["done", "no effect", "failed", "unknown", "denied"]

_STORE_TIMEOUT_S: Final = 2.0

_log: Final = logging.getLogger("echomq.audit")


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True):
    """One action. `user` is None without authentication, and `target` holds the action's parameters."""

    time: Annotated[datetime, msgspec.Meta(tz=True)]
    user: str | None
    address: str | None
    action: str
    target: dict[str, str]
    outcome: Outcome
    message: str


async def record(request: Request, action: str, target: Mapping[str, object], outcome: Outcome, message: str) -> None:
    """Log an action and store it on the server. A failure to store it is logged, not raised."""
    app: EchoMQ = request.state.app
    entry = AuditEntry(
        time=datetime.now(UTC),
        user=request.state.user and _clean(request.state.user, 150),
        address=request.client and _clean(request.client.host, 50),
        action=action,
        target={_clean(name, 30): _clean(value, 150) for name, value in target.items()},
        outcome=outcome,
        message=_clean(message, 300),
    )
    _log.log(
        logging.INFO if outcome in ("done", "no effect") else logging.WARNING,
        "user=%r address=%r action=%s target=%r outcome=%r message=%r",
        *(entry.user, entry.address, action, entry.target, outcome, entry.message),
        extra={"audit": {**msgspec.to_builtins(entry), "namespace": app.namespace}},
    )
    if outcome == "denied":  # Otherwise a read-only user could push every other entry out of the log.
        return
    call = append_audit(app.namespace, msgspec.json.encode(entry), keep=MAX_ENTRIES)
    try:  # In a cluster, the log's node can be down while the queue's is up.
        async with asyncio.timeout(_STORE_TIMEOUT_S):
            await app.async_clients.runner.run(call)
    except (EchoMQError, TimeoutError) as error:
        _log.warning("Could not store the audit entry for %s: %s", action, str(error) or "timed out")


async def read_entries(app: EchoMQ, *, start: int, count: int) -> tuple[int, list[AuditEntry]]:
    """Return the number of stored entries and a range of them, newest first. Corrupt ones are left out."""
    total, stored = await app.async_clients.runner.run(read_audit(app.namespace, start=start, count=count))
    entries = []
    for encoded in stored:
        with suppress(msgspec.DecodeError, ValueError):
            entries.append(msgspec.json.decode(encoded, type=AuditEntry))
    return total, entries


def _clean(value: object, limit: int) -> str:
    return clip(value, limit).encode(errors="replace").decode()
