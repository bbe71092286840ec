"""A new version of a build tool cannot change a release."""

import re
import tomllib
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[2]


def test_every_build_tool_is_pinned_to_an_allowed_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    text = (ROOT / "tools" / "release-requirements.txt").read_text("utf-8")
    pins = dict(line.split()[0].split("==") for line in text.splitlines() if not line.startswith("#"))

    for tool in map(Requirement, project["build-system"]["requires"] + project["dependency-groups"]["release"]):
        assert pins[tool.name] in tool.specifier


def test_every_action_is_pinned_to_a_commit() -> None:
    text = "".join(path.read_text("utf-8") for path in ROOT.glob(".github/workflows/*.yml"))
    actions = re.findall(r"uses: (\w\S+)", text)

    assert actions
    assert [action for action in actions if not re.search(r"@[0-9a-f]{40}$", action)] == []
