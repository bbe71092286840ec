"""The categories that decide whether clients and workers retry an error."""

import pytest

from echomq.errors import ServerError
from echomq.protocol.call import ErrorReply, reply_error
from echomq.protocol.enqueue.calls import ENQUEUE


@pytest.mark.parametrize(
    ("code", "is_transient", "is_server_wide"),
    [
        ("LOADING", True, True),
        ("CLUSTERDOWN", True, True),
        ("OOM", False, True),
        ("MISCONF", True, True),
        ("WRONGTYPE", False, False),
        ("ERR", False, False),
    ],
)
def test_error_reply_is_classified_by_its_code(code: str, is_transient: bool, is_server_wide: bool) -> None:
    error = reply_error(ENQUEUE, "mail", ErrorReply(f"{code} details"))
    assert isinstance(error, ServerError)
    assert (error.is_transient, error.is_server_wide) == (is_transient, is_server_wide)
    assert not any((error.is_fatal, error.is_unreachable, error.is_outcome_unknown))
