"""Whether a worker process is well, as it says itself."""

import msgspec

__all__ = ["HealthReport"]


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
