"""Finds the current release of the application, for deployments that switch a symlink.

For example, `echomq worker` starts in `/app/current`, which links to `/app/releases/1`. A deployment points the link to
`/app/releases/2`. The next worker process has to start there, so the supervisor calls `ReleaseLocator.locate` for its
working directory, interpreter and import path.

The operating system resolves the working directory once, so only `$PWD` still names the link. A worker process is given
resolved paths. Its later imports and its task processes therefore stay in one release, even if the link is switched
again.
"""

import contextlib
import os
import site
import sys
import sysconfig
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from echomq.features.task_processes.subprocesses import Launch, current_directory, require_directory

_PATH_VARIABLES: Final = ("PWD", "PATH", "PYTHONPATH", "VIRTUAL_ENV")


class ReleaseLocator:
    """Knows the links in `$PWD`, and where they pointed when the command started."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = environ
        self._directory = require_directory()
        # Each symlink in `$PWD`, innermost first, with its target at the time that the command started.
        self._links: dict[Path, Path] = {}
        directory = Path(environ.get("PWD", ""))
        with contextlib.suppress(OSError):
            # Only trust `$PWD` if it names the working directory. A parent process may have left it out of date.
            if directory.is_absolute() and directory.samefile("."):
                self._links = {path: path.resolve() for path in (directory, *directory.parents) if path.is_symlink()}
        # If a release has its own virtualenv, `locate` replaces these entries of the import path with None, which means
        # the new interpreter's default path. That virtualenv may be for another Python version.
        self._libraries = (sysconfig.get_path("stdlib"), *site.getsitepackages())

    def locate(self) -> Launch:
        """Return how to start a process in the current release."""
        if not self._links:
            # Normally the process inherits the working directory, which needs no permission. If the directory was
            # deleted or moved away, the process enters whatever now has the original path.
            return Launch(self._environ, None if current_directory() == self._directory else self._directory)
        targets = {link: Path(os.path.realpath(link)) for link in self._links}

        def move(entry: str) -> str:
            """Return the same path in the current release, if it is below a link or that link's original target."""
            for link, target in targets.items():
                for root in (link, self._links[link]):
                    if Path(entry).is_relative_to(root):
                        return str(target / Path(entry).relative_to(root))
            return entry

        environ = dict(self._environ)
        for name in environ.keys() & _PATH_VARIABLES:
            environ[name] = os.pathsep.join(map(move, environ[name].split(os.pathsep)))
        executable = move(sys.executable)
        libraries = self._libraries if executable != sys.executable else ()
        path = [None if any(map(Path(entry).is_relative_to, libraries)) else move(entry) for entry in sys.path]
        return Launch(environ, move(self._environ["PWD"]), executable, path)
