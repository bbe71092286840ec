"""The chaos suite notices when a safeguard is removed."""

from pathlib import Path

import pytest

from tests.chaos.sabotage import build_unfenced_module
from tests.chaos.scenarios import run_scenario

pytestmark = pytest.mark.slow


def test_catches_lua_without_fencing(tmp_path: Path) -> None:
    report = run_scenario("black-hole", tmp_path, module=None, sabotage="fencing")
    assert "unfenced" in report.violations


@pytest.mark.extended
def test_catches_writes_of_an_undone_claim(tmp_path: Path) -> None:
    report = run_scenario("sentinel-partition-memory", tmp_path, module=None, sabotage="claim ids")
    assert "undone claim used" in report.violations


@pytest.mark.extended
def test_catches_instructions_that_are_applied_twice(tmp_path: Path) -> None:
    report = run_scenario("worker-kill", tmp_path, module=None, sabotage="deduplication")
    assert "enqueued twice" in report.violations


@pytest.mark.extended
def test_catches_callbacks_that_do_not_wait_for_the_whole_group(tmp_path: Path) -> None:
    report = run_scenario("worker-kill", tmp_path, module=None, sabotage="fan-in")
    assert report.violations.keys() & {"wrong inputs", "wrong outcome"}


@pytest.mark.extended
@pytest.mark.usefixtures("module")
def test_catches_module_without_fencing(tmp_path: Path) -> None:
    report = run_scenario("black-hole", tmp_path, module=build_unfenced_module(tmp_path))
    assert "unfenced" in report.violations
