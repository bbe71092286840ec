"""Which SQL statements leave a transaction with changes."""

import pytest

from echomq.features.transactions.selection import is_write


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("/* app */ (SELECT 1)", False),
        ("SELECT * FROM orders FOR UPDATE NOWAIT;", False),
        ("WITH due AS (SELECT 1) SELECT * FROM due", False),
        ("WITH gone AS (DELETE FROM orders RETURNING id) SELECT * FROM gone", True),
        ("SET LOCAL role = shop; UPDATE orders SET paid = true", True),
        ("CALL transfer(1)", True),
    ],
)
def test_is_write(statement: str, expected: bool) -> None:
    assert is_write(statement) is expected
