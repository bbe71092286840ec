"""Which stop signal skips the graceful wait."""

import signal
from unittest import mock

import pytest

from echomq._utils import signals


@pytest.mark.parametrize(
    ("received", "expected"),
    [
        ([(0, signal.SIGINT), (1, signal.SIGINT)], [1, 2]),
        ([(0, signal.SIGINT), (0.35, signal.SIGINT), (0.7, signal.SIGINT), (0.9, signal.SIGINT)], [1, 1, 2, 2]),
        ([(0, signal.SIGTERM), (1, signal.SIGTERM), (2, signal.SIGINT), (3, signal.SIGHUP)], [0, 0, 1, 0]),
    ],
)
def test_only_a_deliberate_ctrl_c_counts(received: list[tuple[float, int]], expected: list[int]) -> None:
    counter, results = signals.InterruptCounter(), []
    for now, signum in received:
        with mock.patch.object(signals, "SYSTEM_CLOCK", mock.Mock(monotonic=mock.Mock(return_value=now))):
            results.append(counter.record(signum))
    assert results == expected
