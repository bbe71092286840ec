"""File discovery for the demo."""

import os
from pathlib import Path

import pytest

from echomq._utils.text import pluralize
from echomq.errors import InvalidOptionError
from examples.demo.display import describe_files
from examples.demo.workload import default_directory, display_path, find_files
from tests.e2e.helpers import SampleTree


def test_finds_only_regular_files(tree: SampleTree) -> None:
    file_set = find_files(tree.directory)

    assert set(file_set.files) == tree.files
    assert len(file_set.files) == len(tree.files), "no duplicates"
    assert (file_set.unreadable, file_set.is_truncated) == ((), False)


def test_order_is_deterministic(tree: SampleTree) -> None:
    assert find_files(tree.directory).files == find_files(tree.directory).files


def test_default_directory_excludes_packages_and_caches() -> None:
    file_set = find_files(None)

    assert file_set.directory == default_directory()
    assert len(file_set.files) > 500
    assert os.fsencode(default_directory() / "json" / "decoder.py") in file_set.files
    assert not [path for path in file_set.files if b"/site-packages/" in path or b"/__pycache__/" in path]


def test_explicit_directory_includes_caches(tmp_path: Path) -> None:
    (tmp_path / "__pycache__").mkdir()
    (tmp_path / "__pycache__" / "x.pyc").write_bytes(b"x")

    assert len(find_files(tmp_path).files) == 1


def test_reports_truncation_at_limit(tree: SampleTree) -> None:
    file_set = find_files(tree.directory, limit=10)

    assert (len(file_set.files), file_set.is_truncated) == (10, True)
    assert "use --limit" in describe_files(file_set)[-1]
    assert find_files(tree.directory, limit=len(tree.files)).is_truncated is False


@pytest.mark.skipif(os.geteuid() == 0, reason="root ignores file permissions")
def test_reports_unreadable_paths(tmp_path: Path) -> None:
    for name in ("open", "closed"):
        (tmp_path / name).write_bytes(b"x")
    (tmp_path / "closed").chmod(0)
    (tmp_path / "closed folder").mkdir(mode=0)

    file_set = find_files(tmp_path)

    assert file_set.files == (os.fsencode(tmp_path / "open"),)
    assert set(file_set.unreadable) == {os.fsencode(tmp_path / name) for name in ("closed", "closed folder")}
    assert "Skipping unreadable paths" in describe_files(file_set)[-1]


def test_reports_files_that_fail_access_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Patching os.access makes this work for root too.
    for name in ("open", "closed"):
        (tmp_path / name).write_bytes(b"x")
    monkeypatch.setattr(os, "access", lambda path, _mode: not path.endswith(b"closed"))

    file_set = find_files(tmp_path)

    assert [path.rsplit(b"/", 1)[1] for path in file_set.unreadable] == [b"closed"]
    assert describe_files(file_set)[-1] == f"Skipping unreadable paths: {tmp_path}/closed."


@pytest.mark.parametrize("limit", [0, -1])
def test_rejects_non_positive_limit(tmp_path: Path, limit: int) -> None:
    with pytest.raises(InvalidOptionError, match="limit"):
        find_files(tmp_path, limit=limit)


def test_display_path_escapes_control_characters() -> None:
    assert display_path(b"/a\n\x1b[2J\xff\xc3\xbc") == "/a\\n\\x1b[2J\\udcffü"
    display_path(b"\xff").encode()  # must not raise


def test_pluralize() -> None:
    assert (pluralize(1, "job"), pluralize(1200, "job"), pluralize(0, "job")) == ("1 job", "1,200 jobs", "0 jobs")
