"""What a worker refuses when it is made."""

import pytest

from echomq import Backoff, Context, EchoMQ, Worker
from echomq.errors import InvalidNameError, InvalidOptionError


async def handler(run: Context) -> None:
    """Do nothing."""


def test_a_handler_is_a_function() -> None:
    with pytest.raises(InvalidOptionError, match="takes the Run"):
        Worker.raw(EchoMQ("unix:///nowhere"), "q", 5)  # type: ignore[arg-type]  # the mistake under test


def test_a_queue_has_a_valid_name() -> None:
    with pytest.raises(InvalidNameError):
        Worker.raw(EchoMQ("unix:///nowhere"), "a:b", handler)


def test_options_are_worker_options() -> None:
    with pytest.raises(InvalidOptionError, match="a WorkerOptions"):
        Worker.raw(EchoMQ("unix:///nowhere"), "q", handler, options={"concurrency": 3})  # type: ignore[arg-type]  # the mistake


@pytest.mark.parametrize("wrong", [{"factor": "2"}, {"jitter": None}, {"factor": True}, {"factor": float("nan")}])
def test_a_backoff_is_made_of_numbers(wrong: dict[str, float]) -> None:
    with pytest.raises(InvalidOptionError):
        Backoff(**wrong)  # type: ignore[arg-type]  # the mistake under test
