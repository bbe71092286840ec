"""State directory fixtures. Teardown fails if a daemon or server is still running."""

from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.faults.embedded.harness import StateDir


@pytest.fixture
def make_state_dir() -> Iterator[Callable[[str], StateDir]]:
    """Create state directories under a root that is short enough for Unix socket paths."""
    created: list[StateDir] = []
    with TemporaryDirectory(prefix="emq") as root:

        def make(name: str) -> StateDir:
            created.append(StateDir(Path(root) / name))
            return created[-1]

        yield make
        for directory in created:
            directory.clean()


@pytest.fixture
def state_dir(make_state_dir: Callable[[str], StateDir]) -> StateDir:
    return make_state_dir("home")
