"""`publish_events`."""

import pytest

from echomq.errors import InvalidOptionError
from echomq.protocol.monitoring.calls import publish_events
from echomq.protocol.sizes import MAX_BATCH_SIZE
from tests.support.case import Case, with_args


@pytest.mark.parametrize("count", [0, 3, MAX_BATCH_SIZE])
def test_messages_are_published_unchanged_and_in_order(case: Case, count: int) -> None:
    messages = [b"\xff%d" % number for number in range(count)]
    case.given(case.seed())
    case.body.subscribe()
    case.assert_no_change(publish_events(case.keys, messages), count)
    assert case.body.published() == [(case.keys.events, message) for message in messages]


def test_oversized_batch_is_rejected_before_anything_is_published(case: Case) -> None:
    messages = [b"x"] * (MAX_BATCH_SIZE + 1)
    with pytest.raises(InvalidOptionError):
        publish_events(case.keys, messages)
    case.given(case.seed())
    case.body.subscribe()
    case.assert_error_code(with_args(publish_events(case.keys, []), *messages), "ERR")
    assert case.body.published() == []
