"""The one check of numbers that timings and policies share."""

from echomq.errors import InvalidOptionError


def check_number(name: str, value: int, least: int, most: int) -> None:
    """Raise `InvalidOptionError` unless the value is a whole number within its range."""
    if not isinstance(value, int) or isinstance(value, bool) or not least <= value <= most:
        raise InvalidOptionError(name, value, f"a whole number from {least} to {most}")
