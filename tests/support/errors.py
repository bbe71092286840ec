"""Assertions about exceptions."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

__all__ = ["raises"]


@contextmanager
def raises[E: Exception](
    cls: type[E], *, match: str | None = None, **attributes: object
) -> Iterator[pytest.ExceptionInfo[E]]:
    """Like `pytest.raises`, and also assert the attributes that tell the causes of an exception apart."""
    with pytest.raises(cls, match=match) as caught:
        yield caught
    assert {name: getattr(caught.value, name) for name in attributes} == attributes, caught.value
