from collections.abc import Iterator

import pytest

from tests.support.failover import FailoverPair, failover_pair
from tests.support.worker_fixtures import *  # noqa: F403 - registers the fixtures for this directory


@pytest.fixture
def pair(server_arguments: tuple[str, ...]) -> Iterator[FailoverPair]:
    """A primary and a replica behind one address."""
    with failover_pair(*server_arguments) as started:
        yield started
