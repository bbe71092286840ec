"""Tests for the metrics that the fairness tests rely on."""

import pytest

from tests.integration.fairness.metrics import jain, longest_wait, worst_jain


def test_jain_index_bounds() -> None:
    assert jain([7, 7, 7]) == 1
    assert jain([9, 0, 0]) == pytest.approx(1 / 3)


def test_worst_jain_finds_unfair_window_at_any_position() -> None:
    fair = ["a", "b"] * 50
    assert worst_jain(fair, ["a", "b"], window=10) == 1
    for at in (0, 45, 90):
        unfair = [*fair[:at], *["a"] * 10, *fair[at:]]
        assert worst_jain(unfair, ["a", "b"], window=10) == pytest.approx(1 / 2)


def test_worst_jain_rejects_oversized_window() -> None:
    with pytest.raises(AssertionError, match="too few starts"):
        worst_jain(["a"], ["a"], window=2)


def test_longest_wait_includes_both_ends() -> None:
    assert longest_wait(["a", "b", "b", "a", "b"], "a") == 2
    assert longest_wait(["b", "b", "b", "a", "b"], "a") == 3
    assert longest_wait(["a", "b", "b", "b", "b"], "a") == 4
