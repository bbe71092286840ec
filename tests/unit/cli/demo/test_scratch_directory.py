"""The demo's scratch directory and the cleanup of stale ones."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from echomq.cli.demo.scenario import remove_stale_directories, scratch_directory

KILLED_DEMO = """
import os, signal, sys
from pathlib import Path
from echomq.cli.demo.scenario import scratch_directory
with scratch_directory(Path(sys.argv[1])) as directory:
    (directory / "worker-1.journal").write_bytes(b"x")
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_directory_is_private_and_removed_on_exit(tmp_path: Path) -> None:
    with scratch_directory(tmp_path) as directory:
        assert directory.stat().st_mode & 0o077 == 0
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_removes_stale_directory_but_not_one_in_use(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", KILLED_DEMO, str(tmp_path)], check=False)
    (stale,) = tmp_path.iterdir()

    with scratch_directory(tmp_path) as in_use:
        assert remove_stale_directories(tmp_path) == 1
        assert list(tmp_path.iterdir()) == [in_use]
    assert not stale.exists()


@pytest.mark.parametrize(("age_s", "count"), [(0, 0), (7_200, 1)])
def test_directory_without_lock_is_removed_only_when_old(tmp_path: Path, age_s: int, count: int) -> None:
    directory = tmp_path / "echomq-demo-abc"
    directory.mkdir()
    mtime = directory.stat().st_mtime - age_s
    os.utime(directory, (mtime, mtime))

    assert remove_stale_directories(tmp_path) == count
    assert directory.exists() is (count == 0)


def test_ignores_symlinks_files_and_other_names(tmp_path: Path) -> None:
    (tmp_path / "precious").mkdir()
    (tmp_path / "precious" / "alive.lock").touch()
    (tmp_path / "echomq-demo-link").symlink_to(tmp_path / "precious")
    (tmp_path / "echomq-demo-file").touch()

    assert remove_stale_directories(tmp_path) == 0
    assert len(list(tmp_path.iterdir())) == 3
    assert (tmp_path / "precious" / "alive.lock").exists()


def test_ignores_directories_of_other_users(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = tmp_path / "echomq-demo-abc"
    directory.mkdir()
    (directory / "alive.lock").touch()
    monkeypatch.setattr(os, "geteuid", lambda: directory.stat().st_uid + 1)

    assert remove_stale_directories(tmp_path) == 0
    assert directory.exists()
