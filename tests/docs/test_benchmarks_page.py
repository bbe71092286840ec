"""The benchmark page matches the saved results, and the README quotes only that page."""

import re
import subprocess
import sys

import pytest

from tests.docs.pages import ROOT, page

FIGURE = re.compile(r"\d+(?:[,.]\d+)*")


@pytest.mark.slow
def test_generated_text_matches_saved_results() -> None:
    command = [sys.executable, "-m", "comparison.page", "--check"]

    result = subprocess.run(command, cwd=ROOT / "bench", capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stderr


def test_readme_figures_appear_on_benchmark_page() -> None:
    section = page("README.md").partition("## Performance\n")[2].partition("\n## ")[0]

    quoted = set(FIGURE.findall(section))

    assert quoted
    assert quoted <= set(FIGURE.findall(page("docs/benchmarks.md")))
