"""Assertions about exceptions."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

__all__ = ["raises"]


@contextmanager
def raises(cls: type[Exception], *, match: str | None = None, **attributes: object) -> Iterator[None]:
    """Like `pytest.raises`, and also assert the attributes that tell the causes of an exception apart."""
    with pytest.raises(cls, match=match) as caught:
        yield
    assert {name: getattr(caught.value, name) for name in attributes} == attributes, caught.value
