"""Decide whether a producer that has no URL, and has not asked for the embedded server, may send jobs there.

A process in production that lacks its URL would store jobs that no worker ever sees. The embedded server is therefore
only a fallback while a worker is using it, or while Django's `DEBUG` is on. Without `DEBUG`, a Django worker refuses it
too, because that worker would run tasks against the production database from a queue that nobody else can see.

Each worker holds a lock file of its own in the state directory, which the kernel releases even after a kill. One shared
lock would not do: only an exclusive lock can test for it, so two producers would mistake each other for a worker.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count, takewhile
from pathlib import Path

from echomq._utils.errors import InvalidUrlError
from echomq.embedded.binaries import require_package
from echomq.embedded.locks import FileLock, is_held
from echomq.embedded.paths import ServerPaths


@contextmanager
def announce_worker(state_dir: Path, *, is_fallback: bool) -> Iterator[None]:
    """Let producers see that a worker is using the server, until the block ends. Does not start the server.

    Raises:
        InvalidUrlError: With `is_fallback`, this is a Django project without `DEBUG`, or with a URL in a setting that
            has no effect.
        EmbeddedServerError: The embedded server cannot run here.
    """
    if is_fallback:
        _reject_misplaced_url()
        if not _django_setting("DEBUG", default=True):
            raise InvalidUrlError(
                "it is not set, and Django's DEBUG is off. Set the environment variable ECHOMQ_URL to your server. To"
                " use the embedded server instead, set ECHOMQ_EMBEDDED=1",
                "ECHOMQ_URL",
            )
    require_package()
    paths = ServerPaths.for_state_dir(state_dir)
    paths.prepare()
    lock = next(filter(None, (FileLock.try_acquire(paths.worker_lock(slot), shared=False) for slot in count())))
    try:
        yield
    finally:
        lock.release()  # Closing would leave the lock with any child that a task has forked.


def check_producer(state_dir: Path) -> None:
    """Check that a producer may fall back to the server. Does not start the server or create its directory.

    Raises:
        InvalidUrlError: The producer needs a URL.
        EmbeddedServerError: The embedded server cannot run here.
    """
    _reject_misplaced_url()
    require_package()
    if not (_django_setting("DEBUG") or has_worker(state_dir)):
        alternative = "start a worker first" if _django_setting("DEBUG") is None else "turn DEBUG on"
        raise InvalidUrlError(
            f"it is not set, and no worker is using the embedded server in {state_dir}, so no job would run. Set the"
            f" environment variable ECHOMQ_URL to your workers' server. To use the embedded server, {alternative},"
            " or set ECHOMQ_EMBEDDED=1",
            "ECHOMQ_URL",
        )


def has_worker(state_dir: Path) -> bool:
    """Return whether a worker is using the server."""
    # Workers try the slots in order and never delete a file, so the first missing file ends the search.
    locks = map(ServerPaths.for_state_dir(state_dir).worker_lock, count())
    return any(map(is_held, takewhile(os.path.exists, locks)))


def _reject_misplaced_url() -> None:
    """Raise if the project names a server in the way of Celery's settings, and so does not mean the embedded one."""
    if _django_setting("ECHOMQ_URL"):
        raise InvalidUrlError(
            "it is a Django setting, which has no effect. Write ECHOMQ = {'URL': ...}, or set the environment variable"
            " ECHOMQ_URL. To use the embedded server instead, set ECHOMQ_EMBEDDED=1",
            "ECHOMQ_URL",
        )


def _django_setting(name: str, *, default: object = None) -> object:
    """Return a setting if Django is in use, even for an application that `echomq.contrib.django` has not created."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return getattr(settings, name, default) if settings is not None and settings.configured else default
