"""Connection options check themselves and keep their secret."""

import pytest

from echomq.connector.options import ConnectionOptions
from echomq.errors import InvalidOptionError


@pytest.mark.parametrize(
    "wrong",
    [
        {"reply_timeout": 0},
        {"connect_timeout": -0.001},
        {"ping_interval": 0.0015},
        {"max_in_flight": True},
        {"spin_us": -1},
        {"resp": 4},
        {"reconnect_delay": 0.5, "max_reconnect_delay": 0.1},
        {"accepted_versions": ()},
        {"accepted_versions": ("",)},
    ],
)
def test_a_value_outside_its_range_is_refused(wrong: dict[str, object]) -> None:
    with pytest.raises(InvalidOptionError):
        ConnectionOptions(**wrong)  # type: ignore[arg-type]  # the point of the test


def test_the_text_of_options_does_not_show_the_address() -> None:
    assert "s3cret" not in repr(ConnectionOptions(url="valkey://:s3cret@h"))
