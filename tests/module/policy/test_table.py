"""The lookup table keeps its items and reservations when an allocation fails."""

import ctypes
from pathlib import Path

import pytest

from tests.module.helpers import SOURCE_DIR, UBSAN_FLAGS, compile_c


@pytest.fixture(scope="module", params=[1, 16])
def harness(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> ctypes.CDLL:
    """table.c, compiled with the given number of inline items."""
    flags = ("-shared", *UBSAN_FLAGS, f"-DEMQ_TABLE_INLINE={request.param}")
    sources = (Path(__file__).with_name("table.c"), SOURCE_DIR / "util" / "table.c")
    library = ctypes.CDLL(compile_c(tmp_path_factory.mktemp("table") / "table.so", *flags, *sources))
    library.table_fill.restype = ctypes.c_long
    library.table_fill.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_long)
    return library


@pytest.mark.parametrize("reserve", [0, 1, 5, 100])
@pytest.mark.parametrize("items", [1, 16, 17, 48, 49, 500])
def test_survives_failure_of_any_allocation(harness: ctypes.CDLL, items: int, reserve: int) -> None:
    allocations = harness.table_fill(items, reserve, 0)
    assert allocations >= (2 if items > 16 else 0)
    for failing in range(1, allocations + 1):
        result = harness.table_fill(items, reserve, failing)
        assert result >= failing, f"got {result} when allocation {failing} of {allocations} failed"
