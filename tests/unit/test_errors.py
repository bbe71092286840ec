"""Rules for the exception classes."""

import copy
import inspect
import pickle

import pytest

from echomq import errors
from echomq._utils import errors as internal
from echomq.engine.tasks.retry import ControlFlow, Fail, RateLimited, Retry, Snooze
from echomq.errors import DurabilityError, EchoMQError, HandshakeError

PUBLIC = {cls for _, cls in inspect.getmembers(errors, inspect.isclass) if issubclass(cls, BaseException)}


def test_number_of_public_exceptions_is_limited() -> None:
    """Add a class only if callers would handle it differently. Otherwise, use an attribute or the message."""
    assert len({*PUBLIC, ControlFlow, Fail, RateLimited, Retry, Snooze}) <= 40


def test_internal_exception_can_be_caught_by_a_public_class() -> None:
    classes = {cls for _, cls in inspect.getmembers(internal, inspect.isclass)} - PUBLIC
    assert classes
    assert [cls for cls in classes if cls.__base__ not in PUBLIC] == []


@pytest.mark.parametrize(
    "error",
    [
        DurabilityError("replicated", "server", "no replica", is_transient=True),
        HandshakeError("auth", "rejected"),
        internal.NoPermissionError("ERR ACL failure in script", operation="claim"),
        internal.unknown_option_error("task", "quue", "mail", ("queue",)),
    ],
    ids=lambda error: type(error).__name__,
)
def test_copy_keeps_the_message_and_attributes(error: EchoMQError) -> None:
    for clone in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert (type(clone), str(clone), vars(clone)) == (type(error), str(error), vars(error))
