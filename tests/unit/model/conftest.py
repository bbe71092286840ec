import pytest

from tests.unit.model.speaker import RawModelClient


@pytest.fixture
def q() -> RawModelClient:
    return RawModelClient()
