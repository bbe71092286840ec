"""The architecture page refers only to files that exist."""

import re

from tests.docs.pages import ROOT, page


def test_referenced_paths_exist() -> None:
    paths = re.findall(r"`([\w/]+(?:/|\.py|\.lua))`", page("docs/architecture.md").partition("## Layers")[2])
    assert paths
    assert [path for path in paths if not (ROOT / "src" / "echomq" / path).exists()] == []
