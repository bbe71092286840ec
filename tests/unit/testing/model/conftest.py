import pytest

from tests.unit.testing.model.raw_client import RawModelClient


@pytest.fixture
def client() -> RawModelClient:
    return RawModelClient()
