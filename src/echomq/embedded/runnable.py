"""Makes a file of a wheel one that the system executes: the server, and the module that it loads.

A wheel may lose the execute bit on its way (some installers and zip tools drop it), and site-packages may be
read-only. The bit is set where possible; otherwise a copy in the state directory is taken.
"""

import os
import shutil
from pathlib import Path

from echomq.errors import EmbeddedServerError

__all__ = ["ensure_executable"]


def ensure_executable(installed: Path, bin_dir: Path) -> Path:
    """Return the file, with the execute bit, or a copy of it in `bin_dir` where it cannot be given one.

    Raises `EmbeddedServerError` when there is no room for the copy.
    """
    if os.access(installed, os.X_OK):
        return installed
    try:
        installed.chmod(installed.stat().st_mode | 0o555)
    except OSError:
        return _executable_copy(installed, bin_dir)
    return installed


def _executable_copy(installed: Path, bin_dir: Path) -> Path:
    target = bin_dir / installed.name
    try:
        found = installed.stat()
        if os.access(target, os.X_OK) and _fingerprint(target.stat()) == _fingerprint(found):
            return target
        bin_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        # Under a name of its own until it is whole, so that nobody runs half a copy, and a server that runs from the
        # one before keeps it.
        partial = bin_dir / f"{installed.name}.{os.getpid()}"
        shutil.copyfile(installed, partial)
        partial.chmod(0o700)
        os.utime(partial, ns=(found.st_atime_ns, found.st_mtime_ns))
        partial.replace(target)
    except OSError as error:
        raise EmbeddedServerError(
            f"{installed} is not executable and no copy of it can be made in {bin_dir} ({error.strerror}): make it"
            " executable"
        ) from error
    return target


def _fingerprint(found: os.stat_result) -> tuple[int, int]:
    return found.st_size, found.st_mtime_ns
