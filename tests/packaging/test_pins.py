"""A new version of a build tool cannot change a release."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize("group", ["release", "uv"])
def test_every_build_tool_is_pinned_by_hash_to_an_allowed_version(group: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    path = f"tools/{group}-requirements.txt"
    text = (ROOT / path).read_text("utf-8")
    lines = [line for line in text.replace("\\\n", "").splitlines() if not line.startswith("#")]
    pins = dict(line.split()[0].split("==") for line in lines)
    tools = project["dependency-groups"][group] + (project["build-system"]["requires"] if group == "release" else [])

    for tool in map(Requirement, tools):
        assert pins[tool.name] in tool.specifier
    assert all("--hash=sha256:" in line for line in lines)
    assert "://" not in text
    assert re.search(rf"\t.* --require-hashes .*{path}", (ROOT / "Makefile").read_text("utf-8"))


def test_every_action_is_pinned_to_a_commit() -> None:
    text = "".join(path.read_text("utf-8") for path in ROOT.glob(".github/workflows/*.yml"))
    actions = re.findall(r"uses: (\w\S+)", text)

    assert actions
    assert [action for action in actions if not re.search(r"@[0-9a-f]{40}$", action)] == []
