"""The architecture page agrees with the source tree."""

import re

import pytest

from tests.docs.pages import ROOT, page
from tests.support.files import find_files

SOURCE = ROOT / "src" / "echomq"
PAGE = page("docs/architecture.md")
PATHS = set(re.findall(r"`([^`\s]*/[^`\s]*|[^`\s]+\.(?:py|lua|md|toml))`", PAGE))


@pytest.mark.parametrize("tier", ["unit", "integration"])
def test_referenced_paths_exist(tier: str) -> None:
    paths = {path.replace("tests/*/", f"tests/{tier}/") for path in PATHS}
    assert {path for path in paths if not (SOURCE / path).exists() and not (ROOT / path).exists()} == set()


def test_every_package_is_listed() -> None:
    files = find_files(SOURCE, "*/__init__.py", "features/*/__init__.py")
    packages = {f"{path.parent.relative_to(SOURCE)}/" for path in files}
    assert packages - PATHS == set()


def test_referenced_classes_exist() -> None:
    source = "".join(path.read_text("utf-8") for path in SOURCE.rglob("*.py"))
    defined = set(re.findall(r"^(?:class )?([A-Z]\w+)(?:[(:\[]| =)", source, re.MULTILINE))
    assert set(re.findall(r"`([A-Z][a-z]\w+)[`.]", PAGE)) - defined == set()
