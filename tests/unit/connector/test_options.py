"""Validation of `ConnectionOptions`."""

from datetime import timedelta

import pytest

from echomq.connector.options import ConnectionOptions
from echomq.errors import InvalidOptionError


@pytest.mark.parametrize(
    "options",
    [
        {"reply_timeout": 0},
        {"connect_timeout": -0.001},
        {"ping_interval": "1"},
        {"connect_timeout": timedelta(days=8)},
        {"max_in_flight": True},
        {"resp": 4},
        {"reconnect_delay": 0.5, "max_reconnect_delay": 0.1},
        {"accepted_versions": ()},
        {"accepted_versions": ("",)},
    ],
)
def test_rejects_invalid_value(options: dict[str, object]) -> None:
    with pytest.raises(InvalidOptionError):
        ConnectionOptions(**options)  # type: ignore[arg-type]


def test_durations_accept_seconds_or_timedelta() -> None:
    options = ConnectionOptions(connect_timeout=0.25, reply_timeout=timedelta(minutes=1))
    assert (options.connect_timeout_s, options.reply_timeout_s) == (0.25, 60)


def test_repr_hides_url() -> None:
    assert "s3cret" not in repr(ConnectionOptions(url="valkey://:s3cret@h"))
