"""Reduces calls to the base protocol, as other client implementations send them."""

from typing import Final

from msgspec.structs import replace

from echomq.protocol.call import Call
from echomq.protocol.keys import QueueKeys

__all__ = ["without_extensions"]


_KEYS: Final = {"enqueue": 2, "schedule": 2, "genqueue": 7, "gclaim": 2, "gwclaim": 2, "gbclaim": 2, "resume": 1}
_ARGS: Final = {"enqueue": 2, "schedule": 4, "genqueue": 3, "gclaim": 2, "gwclaim": 2, "gbclaim": 2, "gdrain": 1}


def without_extensions[Verdict](call: Call[Verdict], keys: QueueKeys) -> Call[Verdict]:
    """Strip the keys and arguments that are protocol extensions."""
    name = call.transition.name
    assert all(key.startswith(keys.base) for key in call.keys)
    return replace(
        call,
        keys=call.keys[: _KEYS.get(name, len(call.keys))],
        args=call.args[: _ARGS.get(name, len(call.args))],
    )
