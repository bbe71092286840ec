import pytest

from echomq.errors import InvalidOptionError
from echomq.worker import WorkerOptions


@pytest.mark.parametrize(
    "values",
    [
        {"concurrency": 0},
        {"concurrency": 10_001},
        {"concurrency": True},
        {"lease": 0.299},
        {"poll_interval": 0},
        {"max_attempts": 0},
        {"maintenance_batch_size": 1_001},
        {"shutdown_timeout": -1},
        {"result_ttl": 0},
        {"max_process_memory_bytes": 0},
        {"backoff": 5},
    ],
)
def test_options_outside_their_range_are_refused_by_name(values: dict[str, object]) -> None:
    with pytest.raises(InvalidOptionError) as caught:
        WorkerOptions(**values)  # type: ignore[arg-type]  # on purpose
    assert caught.value.name == next(iter(values))


def test_the_defaults_are_possible() -> None:
    assert WorkerOptions().concurrency == 10
