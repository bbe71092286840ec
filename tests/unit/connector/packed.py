"""Reading what a carrier has packed."""

import hiredis

__all__ = ["parse_command"]


def parse_command(command: bytes | None) -> list[bytes]:
    """Return the words of one command."""
    reader = hiredis.Reader()
    assert command is not None
    reader.feed(command)
    words: list[bytes] = reader.gets()
    assert reader.gets() is False, "one command and not a byte more"
    return words
