"""What the last error of a dead job says of its end, where that was no failure: it expired, or somebody cancelled it.

A worker writes these as ``expired: …`` and ``cancelled: …``, and any speaker may read them.
"""

from typing import Final, NamedTuple

__all__ = ["CANCELLED", "EXPIRED", "DeadReason", "parse_dead_reason"]

CANCELLED: Final = "cancelled"
EXPIRED: Final = "expired"

_WORDS: Final = {CANCELLED: "was cancelled", EXPIRED: "expired and never began"}


class DeadReason(NamedTuple):
    """How a job ended, `CANCELLED` or `EXPIRED`, and why."""

    kind: str
    detail: str

    @property
    def summary(self) -> str:
        """How it ended, in words that follow its name."""
        return _WORDS[self.kind]


def parse_dead_reason(error: str) -> DeadReason | None:
    """Return what an error tells. None: the job failed."""
    kind, _, why = error.partition(":")
    return DeadReason(kind.strip(), why.strip() or "no reason is given") if kind.strip() in _WORDS else None
