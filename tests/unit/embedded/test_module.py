"""Where the module of this installation is looked for."""

from pathlib import Path

import pytest

from echomq.embedded import binaries
from echomq.embedded.server import default_modules


def test_a_wheel_has_it_in_the_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = tmp_path / "echomq"
    built = package / "_native" / "emq.so"
    built.parent.mkdir(parents=True)
    monkeypatch.setattr(binaries, "_PACKAGE", package)
    assert binaries.module_path() is None
    assert default_modules() == ()
    built.touch()
    assert binaries.module_path() == built
    assert default_modules() == (built,)


def test_a_source_tree_has_it_beside_its_sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(binaries, "_PACKAGE", tmp_path / "src" / "echomq")
    built = tmp_path / "module" / "emq.so"
    built.parent.mkdir()
    built.touch()
    assert binaries.module_path() is None, "a directory called module may be anybody's"
    (built.parent / "emq.h").touch()
    assert binaries.module_path() == built
