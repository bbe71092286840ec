"""The last release's example projects whose own tests depend on its test helpers. They run as their READMEs say."""

import shutil
from pathlib import Path

import pytest

from tests.upgrade.last_release.release import LAST, NEW, run, running

pytestmark = pytest.mark.slow


def test_word_count(tmp_path: Path) -> None:
    project, home = shutil.copytree(LAST.source / "examples/word_count", tmp_path / "project"), str(tmp_path / "home")
    for number in range(3):
        (tmp_path / f"{number}.txt").write_text("To be,\nor not to be. To", "utf-8")

    with running(NEW, "-m", "echomq", "worker", "tasks:app", "--lease", "5", cwd=project, ECHOMQ_HOME=home):
        output = run(NEW, "count.py", tmp_path, "--limit=2", cwd=project, ECHOMQ_HOME=home)

    assert output.splitlines() == ["9 to", "6 be"]


def test_django_shop_passes_its_tests(tmp_path: Path) -> None:
    shop = shutil.copytree(LAST.source / "examples/django_shop", tmp_path / "shop")

    assert "Found 1 test" in run(NEW, "manage.py", "test", cwd=shop, ECHOMQ_HOME=str(tmp_path / "home"))
