"""File locks based on `flock`.

The processes that share the embedded server, echomq's private local Valkey, coordinate through these locks. For
example, each client holds a shared lock, and the server is only stopped as unused once nobody holds that lock.

A lock belongs to the open file, so forked children inherit it and the kernel releases it when the last holder exits.
Locks therefore never go stale. Network file systems may not provide these guarantees.

Deleting and recreating a file creates a different lock, so the path is checked again after locking.
"""

import contextlib
import os
import sys
import time
from pathlib import Path
from typing import Self

from echomq.errors import EmbeddedServerError

if sys.platform != "win32":
    import fcntl


POLL_MS = 10
"""Polling interval; `flock` has no timeout."""

# A lock must not use descriptors 0 to 2, which are overwritten when a child process gets its standard streams.
_FIRST_FD = 3


class FileLock:
    """A held shared or exclusive lock."""

    __slots__ = ("_fd", "path")

    def __init__(self, path: Path, fd: int) -> None:
        self.path = path
        self._fd = fd

    @classmethod
    def try_acquire(cls, path: Path, *, shared: bool) -> Self | None:
        """Acquire the lock without waiting, or return None if a conflicting lock is held."""
        lock = cls(path, _open(path))
        try:
            fcntl.flock(lock._fd, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
            if lock.is_current():
                return lock
        except BlockingIOError:
            pass
        except OSError as error:
            lock.close()
            raise EmbeddedServerError(
                f"Cannot lock {path} ({error.strerror}). The state directory must be on a local file system."
            ) from error
        except BaseException:  # raised by a signal handler, possibly right after locking
            lock.close()
            raise
        lock.close()
        return None

    @classmethod
    def acquire(cls, path: Path, *, shared: bool, deadline: float) -> Self | None:
        """Acquire the lock, or return None at `deadline` (a `time.monotonic` value)."""
        while (lock := cls.try_acquire(path, shared=shared)) is None:
            if time.monotonic() >= deadline:
                return None
            time.sleep(POLL_MS / 1000)
        return lock

    def fileno(self) -> int:
        """Return the file descriptor, for passing the lock to a child process."""
        return self._fd

    def is_current(self) -> bool:
        """Return whether the path still refers to the locked file."""
        try:
            on_disk = self.path.stat()
        except OSError:
            return False
        held = os.fstat(self._fd)
        return (on_disk.st_dev, on_disk.st_ino) == (held.st_dev, held.st_ino)

    def mtime_ns(self) -> int:
        """Return the file's modification time in nanoseconds."""
        return os.fstat(self._fd).st_mtime_ns

    def touch(self) -> None:
        """Update the file's modification time, ignoring errors."""
        with contextlib.suppress(OSError):
            os.utime(self._fd)

    def release(self) -> None:
        """Release the lock, including for forked children. Idempotent."""
        if self._fd >= 0:
            fcntl.flock(self._fd, fcntl.LOCK_UN)
        self.close()

    def close(self) -> None:
        """Close this process's descriptor. Forked children keep the lock. Idempotent."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


def is_held(path: Path) -> bool:
    """Return whether the lock is held exclusively. Concurrent checks do not affect each other."""
    lock = FileLock.try_acquire(path, shared=True)
    if lock is None:
        return True
    # Close the descriptor directly. A signal handler could raise on entry to `FileLock.close`, which would leak the
    # lock.
    os.close(lock._fd)  # noqa: SLF001
    return False


def _open(path: Path) -> int:
    try:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise EmbeddedServerError(
            f"Cannot open {path} ({error.strerror}). The state directory must be writable and have free space."
        ) from error
    if fd >= _FIRST_FD:
        return fd
    duplicate: int = fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, _FIRST_FD)
    os.close(fd)
    return duplicate
