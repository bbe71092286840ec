"""Shared and exclusive file locks."""

import os
import time
from pathlib import Path

import pytest

from echomq.embedded import attach
from echomq.embedded.locks import FileLock, is_held
from echomq.embedded.paths import ServerPaths
from echomq.errors import EmbeddedServerError
from tests.support.interrupts import interrupt_at_every_point


def must_acquire(path: Path, *, shared: bool) -> FileLock:
    lock = FileLock.try_acquire(path, shared=shared)
    assert lock is not None
    return lock


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "lock"


def test_shared_locks_block_exclusive_lock(path: Path) -> None:
    first, second = must_acquire(path, shared=True), must_acquire(path, shared=True)
    first.close()
    assert FileLock.try_acquire(path, shared=False) is None
    second.close()
    must_acquire(path, shared=False).close()


def test_exclusive_lock_blocks_shared_lock(path: Path) -> None:
    lock = must_acquire(path, shared=False)
    assert FileLock.try_acquire(path, shared=True) is None
    assert is_held(path)
    lock.close()
    assert not is_held(path)


def test_interrupted_is_held_does_not_leak_lock(path: Path) -> None:
    for _ in interrupt_at_every_point(lambda: is_held(path)):
        must_acquire(path, shared=False).close()


def test_interrupted_daemon_start_does_not_leak_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attach, "_start_daemon", lambda *_, **__: None)
    paths = ServerPaths.for_state_dir(tmp_path)
    paths.prepare()
    for _ in interrupt_at_every_point(lambda: attach._start_once(paths, 0.0, 0)):
        must_acquire(paths.start_lock, shared=False).close()
        must_acquire(paths.daemon_lock, shared=False).close()


def test_acquire_gives_up_at_deadline(path: Path) -> None:
    lock = must_acquire(path, shared=False)
    assert FileLock.acquire(path, shared=True, deadline=time.monotonic() + 0.02) is None
    lock.close()
    again = FileLock.acquire(path, shared=True, deadline=time.monotonic())
    assert again is not None
    again.close()


def test_lock_on_deleted_file_is_not_current(path: Path) -> None:
    old = must_acquire(path, shared=False)
    path.unlink()
    assert not old.is_current()
    new = must_acquire(path, shared=False)
    assert new.is_current()
    assert not old.is_current()
    new.close()
    old.close()


def test_touch_updates_mtime(path: Path) -> None:
    lock = must_acquire(path, shared=True)
    os.utime(path, ns=(1, 1))
    assert lock.mtime_ns() == 1
    lock.touch()
    assert lock.mtime_ns() > 1
    lock.close()


def test_forked_child_unlocks_with_release_but_not_close(path: Path) -> None:
    lock = must_acquire(path, shared=False)
    for action, held in ((lock.close, True), (lock.release, False)):
        child = os.fork()
        if child == 0:
            action()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        assert is_held(path) is held
    lock.close()


def test_second_close_does_not_close_reused_descriptor(path: Path) -> None:
    lock = must_acquire(path, shared=True)
    lock.close()
    other = must_acquire(path, shared=True)
    lock.close()
    lock.release()
    other.touch()
    assert other.is_current()
    other.close()


def test_never_uses_standard_stream_descriptor(path: Path) -> None:
    child = os.fork()
    if child == 0:
        os.close(0)
        lock = FileLock.try_acquire(path, shared=True)
        os._exit(0 if lock is not None and lock.fileno() > 2 else 1)
    assert os.waitpid(child, 0)[1] == 0


def test_reports_unopenable_lock_file(tmp_path: Path) -> None:
    with pytest.raises(EmbeddedServerError, match="Cannot open"):
        FileLock.try_acquire(tmp_path / "missing" / "lock", shared=True)
