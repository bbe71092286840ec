"""Write and rotate the embedded server's logs, and use them to explain startup failures.

The embedded server is the private Valkey that echomq starts when no URL is configured. The server and the daemon that
supervises it run in the background, and each has a log file. If either fails to start, the end of its log goes into the
error that the application sees.
"""

import contextlib
import os
from datetime import UTC, datetime
from pathlib import Path
from typing import IO

from echomq.errors import EmbeddedServerError

MAX_LOG_BYTES = 1_000_000
"""Size at which a log is rotated. One previous file is kept."""

_TAIL_LINES = 8
_TAIL_BYTES = 4_096

# Pairs of a server log fragment and its explanation.
_CAUSES = (
    (
        "Bad file format reading the append only file",
        (
            "the append-only file is corrupt. Run valkey-check-aof --fix on the manifest in {data}/appendonlydir to"
            " truncate it, or move that directory away to start empty"
        ),
    ),
    ("Unexpected end of file reading the append only file", "the append-only file is truncated"),
    ("No space left on device", "the disk is full. Free some space and try again"),
    ("Address already in use", "the port or socket is already in use. Choose another one"),
    ("Permission denied", "permission was denied for a file in {data}"),
    ("Read-only file system", "the file system is read-only. Set ECHOMQ_HOME to a writable directory"),
    ("Can't load module", "a module failed to load"),
)


def rotate(path: Path) -> None:
    """Rotate a log that exceeds `MAX_LOG_BYTES`. Renaming is enough, because writers reopen it for every line."""
    with contextlib.suppress(OSError):
        if path.stat().st_size > MAX_LOG_BYTES:
            path.replace(path.with_name(path.name + ".1"))


def _private_opener(path: str, flags: int) -> int:
    """Force mode 600, even on an existing file, because logs can contain job data."""
    fd = os.open(path, flags, 0o600)
    with contextlib.suppress(OSError):
        os.fchmod(fd, 0o600)
    return fd


def open_log(path: Path) -> IO[bytes]:
    """Open a log for appending, readable only by its owner.

    Raises:
        EmbeddedServerError: The file cannot be opened.
    """
    try:
        return open(path, "ab", opener=_private_opener)
    except OSError as error:
        raise EmbeddedServerError(
            f"Cannot write to {path} ({error.strerror}). Free some space or set ECHOMQ_HOME to another directory."
        ) from error


def append(path: Path, line: str) -> None:
    """Append a timestamped line, ignoring I/O errors."""
    rotate(path)
    timestamp = datetime.now(UTC).isoformat(timespec="milliseconds")
    text = f"{timestamp} [{os.getpid()}] {line}\n"
    with contextlib.suppress(OSError), open(path, "ab", opener=_private_opener) as log:
        log.write(text.encode("utf-8", "backslashreplace"))


def size_bytes(path: Path) -> int:
    """Return the size of a log, or 0 if it is missing. Pass it to `tail` to skip older entries."""
    try:
        return path.stat().st_size
    except OSError:
        return 0


def tail(path: Path, *, since_bytes: int = 0) -> str:
    """Return the last few lines after offset `since_bytes`, or an empty string."""
    try:
        with path.open("rb") as log:
            log.seek(max(since_bytes, log.seek(0, os.SEEK_END) - _TAIL_BYTES))
            lines = log.read().decode("utf-8", "replace").splitlines()
    except OSError:
        return ""
    return "\n".join(lines[-_TAIL_LINES:])


def describe_start_failure(log_tail: str, *, data: Path, exit_code: int | None) -> str:
    """Build the error message for a failed start. A negative `exit_code` is a signal number."""
    for fragment, cause in _CAUSES:
        if fragment in log_tail:
            reason = cause.format(data=data)
            break
    else:
        reason = "see the log below"
        if exit_code is not None and exit_code < 0:
            reason = f"it was killed by signal {-exit_code}, possibly because the system ran out of memory"
    details = log_tail or "(the log is empty)"
    return f"The embedded server did not start: {reason}.\n{details}"
