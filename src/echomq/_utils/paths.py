"""Dotted paths into a task's arguments, such as `order.items.0.sku`."""

import re
from collections.abc import Mapping
from typing import Final

from echomq.errors import InvalidOptionError

# The name `*` stands for the list of positional arguments that have no name.
_PATH: Final = re.compile(r"(\*|[\w-]+)(\.[\w-]+){0,15}")


def parse_path(text: str) -> tuple[str, ...]:
    """Split a path into an argument name and the keys, indexes or attributes below it. Raises `InvalidOptionError`."""
    if not isinstance(text, str) or _PATH.fullmatch(text) is None:
        raise InvalidOptionError("argument path", text, "a name such as order_id, order.id or items.0.sku")
    return tuple(text.split("."))


def get_path(value: object, path: tuple[str, ...], default: object = None) -> object:
    """Return the value at a path, or `default` if there is none. Private attributes are never read."""
    for name in path:
        index = int(name) if name.isdecimal() and len(name) < 20 else None
        if isinstance(value, Mapping):
            value = value.get(name, default if index is None else value.get(index, default))
        elif isinstance(value, list | tuple) and index is not None:
            value = value[index] if index < len(value) else default
        else:
            value = default if name.startswith("_") else getattr(value, name, default)
        if value is default:
            break
    return value
