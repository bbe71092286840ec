"""The documentation site is readable in both color schemes."""

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from playwright.sync_api import Page, expect
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from tests.browser.checks import find_low_contrast
from tests.docs.pages import ROOT

# The whole site takes long to build. These pages have code, tables, admonitions and signatures.
PAGES = ("index", "reference/sharding", "reference/api/schedules")


def build_site(directory: Path) -> Path:
    for name in ("mkdocs.yml", "docs/extra.css", "docs/images/dashboard.png", *(f"docs/{page}.md" for page in PAGES)):
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, directory / name)
    shutil.copytree(ROOT / "src", directory / "src", ignore=shutil.ignore_patterns("__pycache__"))
    subprocess.run([sys.executable, "-m", "zensical", "build"], cwd=directory, check=True)
    return directory / "site"


def test_text_has_enough_contrast(
    new_page: Callable[..., Page], serve: Callable[[ASGIApp], str], tmp_path: Path
) -> None:
    url = serve(StaticFiles(directory=build_site(tmp_path), html=True))

    for scheme, palette in (("light", "default"), ("dark", "slate")):
        page = new_page(color_scheme=scheme)
        for name in PAGES:
            page.goto(f"{url}/{name.removesuffix('index')}")
            expect(page.locator("body")).to_have_attribute("data-md-color-scheme", palette)
            assert find_low_contrast(page) == [], (scheme, name)
