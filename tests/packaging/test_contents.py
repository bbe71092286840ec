"""The installed package matches the source tree."""

from pathlib import Path

import echomq
from tests.support.files import find_files

SOURCE = Path(__file__).resolve().parents[2] / "src" / "echomq"
INSTALLED = Path(echomq.__file__).parent


def test_all_source_files_are_installed() -> None:
    wanted = {
        path.relative_to(SOURCE)
        for path in SOURCE.rglob("*")
        if path.is_file()
        and not path.name.startswith(".")
        and not path.name.endswith(("~", ".orig"))
        and "__pycache__" not in path.parts
    }
    assert wanted
    assert Path("py.typed") in wanted
    missing = {path for path in wanted if not (INSTALLED / path).is_file()}
    assert not missing, "A new kind of file belongs in SOURCE_SUFFIXES in hatch_build.py."


def test_installed_files_are_up_to_date() -> None:
    stale = [
        path.relative_to(SOURCE)
        for path in find_files(SOURCE, "**/*.py", "**/*.lua")
        if (INSTALLED / path.relative_to(SOURCE)).read_bytes() != path.read_bytes()
    ]
    assert not stale
