"""The version that the package and its workers report."""

import tomllib
from pathlib import Path

import echomq


def test_version_matches_the_project() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["version"] == echomq.__version__
