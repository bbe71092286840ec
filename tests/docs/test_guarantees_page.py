"""The table of levels and faults names tests that exist. The simulator's tests cover the rest of the page."""

import re

from tests.chaos.scenarios import SCENARIOS
from tests.docs.pages import page

LEVELS = ("memory", "fsync", "replicated")


def test_every_cell_names_tests_of_its_level() -> None:
    section = page("docs/concepts/guarantees.md").partition("\n## Durability levels and faults\n")[2]
    heading, _, *rows = (line.split("|")[2:-1] for line in section.partition("\n## ")[0].splitlines() if "|" in line)
    source = page("tests/faults/failover/test_levels.py")
    # A test without parameters is about the replicated level.
    tests = re.findall(r'^(?:@pytest.mark.parametrize\("level", (.*)\)\n)?(?:async )?def (test_\w+)', source, re.M)

    assert [re.findall(r'"(\w+)"', cell)[0] for cell in heading] == [*LEVELS]
    assert len(rows) == 4
    for row in rows:
        for level, cell in zip(LEVELS, row, strict=True):
            known = {name for name, scenario in SCENARIOS.items() if scenario.durability == level}
            known |= {name for levels, name in tests if level in (levels or "replicated")}
            named = set(re.findall(r"<br>`([^`]+)`", cell))
            assert named, cell
            assert named <= known, cell
