"""Numbers of things, for a person."""

__all__ = ["pluralize"]


def pluralize(count: int, what: str) -> str:
    """Return a number of things, and only of things whose plural ends in s: ``1 job``, ``2 jobs``."""
    return f"{count:,} {what}{'' if count == 1 else 's'}"
