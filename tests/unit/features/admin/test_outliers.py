"""Which workers count as failing far more than their peers."""

from unittest.mock import Mock

import pytest

from echomq.features.admin.inspection.health import _check_outliers
from echomq.features.admin.inspection.outliers import find_outliers
from echomq.features.admin.reporting.reporter import RecentOutcomes


@pytest.mark.parametrize(
    ("fleet", "expected"),
    [
        pytest.param([{"a": (0, 63)}, {"a": (60, 1)}], [0], id="one broken"),
        pytest.param([{"a": (0, 500)}, {"a": (0, 900)}, {"a": (6, 0)}], [1, 0], id="most broken"),
        pytest.param([{"a": (0, 12), "b": (900, 0)}, {"a": (9, 0), "b": (900, 0)}], [0], id="one task"),
        pytest.param([dict.fromkeys("abcde", (0, 2)), dict.fromkeys("abcde", (2, 0))], [0], id="many rare tasks"),
        pytest.param([{"a": (0, 63)}, {"b": (60, 0)}], [], id="other work"),
        pytest.param([{"a": (0, 63), "b": (5, 0)}, {"a": (0, 2), "b": (90, 0)}], [], id="broken task"),
        pytest.param([{"a": (5, 63)}, {"a": (20, 40)}], [], id="outage"),
        pytest.param([{"a": (0, 63)}, {"a": (1, 0)}], [], id="little evidence"),
        pytest.param([{"a": (0, 63)}], [], id="alone"),
    ],
)
def test_workers_are_compared_on_the_same_work(fleet: list[dict[str, tuple[int, int]]], expected: list[int]) -> None:
    workers = [Mock(pid=i, recent=[("ai", task, *own[task]) for task in own]) for i, own in enumerate(fleet)]
    assert [outlier.worker.pid for outlier in find_outliers(workers, "ai")] == expected
    assert find_outliers(workers, "mail") == []


def test_outcomes_are_forgotten_after_ten_minutes() -> None:
    totals = {("ai", "a"): (1_000, 0)}
    recent = RecentOutcomes([Mock(count_outcomes=totals.copy)], 0)
    totals["ai", "a"] = (1_001, 63)
    for minute in range(12):
        recent.update(minute * 60_000)
        assert recent.rows == ((("ai", "a", 1, 63),) if minute <= 10 else ())


@pytest.mark.parametrize(("peer_control_id", "advice"), [("other", "Pause it"), ("own", "kill 7")])
def test_pause_is_not_advised_if_it_would_stop_the_healthy_peer(peer_control_id: str, advice: str) -> None:
    failing = Mock(id="a", pid=7, state="running", control_id="own", recent=[("ai", "a", 0, 63)])
    peer = Mock(id="b", control_id=peer_control_id, recent=[("ai", "a", 60, 1)])
    facts = Mock(workers=[failing, peer])
    facts.info.name = "ai"
    [finding] = _check_outliers(facts)
    assert advice in str(finding.hint)
