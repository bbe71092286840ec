"""A message of a subscription."""

from dataclasses import dataclass

__all__ = ["PubSubMessage", "parse_push"]


@dataclass(frozen=True, slots=True, kw_only=True)
class PubSubMessage:
    """What somebody published on a channel (protocol 5.1)."""

    channel: bytes
    payload: bytes


def parse_push(push: object) -> PubSubMessage | None:
    """Return the message of a push, or None for a push of another kind."""
    match push:
        case [b"message", bytes() as channel, bytes() as payload]:
            return PubSubMessage(channel=channel, payload=payload)
        case _:
            return None
