"""What a payload asks for: a task and its arguments, checked, and what the caller said about this one job."""

from collections.abc import Mapping
from typing import Any

import msgspec

from echomq.tasks.arguments import ArgumentCodec, Arguments
from echomq.tasks.definition import TaskDefinition
from echomq.tasks.envelope import Envelope
from echomq.tasks.signature import InjectedParameter

__all__ = ["TaskRequest"]


class TaskRequest(msgspec.Struct, frozen=True):
    """A job that can be run: `definition.function` with what `call` returns."""

    definition: TaskDefinition
    envelope: Envelope
    codec: ArgumentCodec
    arguments: Arguments

    @property
    def injected(self) -> tuple[InjectedParameter, ...]:
        """What the function wants besides its arguments."""
        return self.codec.injected

    @property
    def timeout_ms(self) -> int | None:
        """How long the attempt may take: the caller's limit, or the task's; None: without end."""
        own = self.envelope.timeout_ms
        return self.definition.timeout_ms if own is None else own

    @property
    def headers(self) -> Mapping[str, str]:
        """The caller's headers."""
        return self.envelope.headers or {}

    def is_expired(self, server_ms: int) -> bool:
        """Say whether it may not begin any more at this instant of the server's clock."""
        return self.envelope.expires_at is not None and server_ms >= self.envelope.expires_at

    def to_call_args(self, injected: Mapping[str, object]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return arguments by position and by name to call the function with.

        `injected` has a value for each of `self.injected`, by its name.
        """
        return self.codec.to_call_args(self.arguments, injected)
