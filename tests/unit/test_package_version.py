"""The version that workers report."""

import tomllib
from pathlib import Path

from echomq._utils.version import VERSION


def test_version_matches_the_project() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["version"] == VERSION
