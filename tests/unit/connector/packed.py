"""Decode the commands that a dispatcher produces."""

import hiredis

__all__ = ["parse_command"]


def parse_command(command: bytes | None) -> list[bytes]:
    """Return the name and arguments of a single RESP command."""
    reader = hiredis.Reader()
    assert command is not None
    reader.feed(command)
    parts: list[bytes] = reader.gets()
    assert reader.gets() is False, "expected exactly one command"
    return parts
