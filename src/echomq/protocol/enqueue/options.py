"""The `options` argument, which every transition that creates a job takes. See docs/protocol/jobs.md."""

from echomq.protocol.keys import check_gate
from echomq.protocol.tags import has_tags, read_tags
from echomq.protocol.validation import check_priority


def encode_options(payload: bytes, priority: int = 0, gate: str | None = None, *, is_ordered: bool = False) -> bytes:
    """Return a job's priority, followed by a line `<name> <value>` for each other option. The defaults are empty."""
    options = b"%d" % priority if check_priority(priority) else b""
    if has_tags(payload) and (tags := read_tags(payload)):
        options += b"\ntags " + b" ".join(tags)
    if gate is not None:
        options += b"\ngate " + check_gate(gate) + (b"\nordered 1" if is_ordered else b"")
    return options


def has_named_options(options: bytes) -> bool:
    """Return whether there is more than a priority, which is all that the native commands implement."""
    return b"\n" in options
