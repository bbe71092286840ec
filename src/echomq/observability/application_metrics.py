"""Collects the application's own Prometheus metrics from all processes of an `echomq worker` command.

In the multiprocess mode of prometheus-client, each process keeps its values in memory-mapped files that are named after
its pid, such as `counter_81.db`. That costs a job no message, and a value survives a killed process. The library never
deletes those files, but task processes come and go. So the supervisor adds the files of exited processes to an
*archive* file of the same kind, such as `counter_archive.db`.
"""

import contextlib
import os
import re
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from prometheus_client import mmap_dict
from prometheus_client.core import Metric
from prometheus_client.multiprocess import MultiProcessCollector

from echomq._utils.log_throttle import LogThrottle
from echomq.supervisor.log_config import LOG

if sys.platform != "win32":
    import fcntl

DIRECTORY_VARIABLE: Final = "PROMETHEUS_MULTIPROC_DIR"

_ARCHIVE_INTERVAL_S: Final = 10.0
_DIRECTORY_PREFIX: Final = "echomq-metrics-"
_LOCKED_MARKER: Final = "locked"  # Tells an abandoned directory from one that is about to be locked.
_PROCESS_FILE: Final = re.compile(r"(\w+)_(\d{1,9})\.db")
_ValueFile: Final[Any] = mmap_dict.MmapedDict  # It has no type annotations.

_Sample = tuple[float, float]
"""A value, and the time at which it was set."""


def _add(first: _Sample, second: _Sample) -> _Sample:
    return first[0] + second[0], 0.0


_COMBINE: Final[Mapping[str, Callable[[_Sample, _Sample], _Sample]]] = {
    "counter": _add,
    "histogram": _add,
    "summary": _add,
    "gauge_sum": _add,
    "gauge_min": min,
    "gauge_max": max,
    "gauge_mostrecent": lambda *samples: max(samples, key=lambda sample: sample[1]),
}
"""How each kind of file is added to its archive."""

_ENDS_WITH_PROCESS: Final = ("gauge_all", "gauge_live")
"""The prefixes of the other kinds: gauges with a series for each process, and those that only count live processes."""


class ApplicationMetrics:
    """The files in one directory. Thread-safe."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._lock = threading.Lock()
        self._log_throttle = LogThrottle()

    def read(self) -> list[Metric]:
        """Return the totals of all processes so far, or nothing if a file is corrupt."""
        metrics: list[Metric] = []
        with self._lock, self._log_errors():
            self._archive_exited()
            metrics += MultiProcessCollector.merge(map(str, self.directory.glob("*.db")))  # type: ignore[no-untyped-call]
        return metrics

    def archive_until(self, stopped: threading.Event) -> None:
        """Keep the directory small even if nothing reads the metrics."""
        while not stopped.wait(_ARCHIVE_INTERVAL_S):
            with self._lock, self._log_errors():
                self._archive_exited()

    @contextlib.contextmanager
    def _log_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # A corrupt file raises almost anything, and must not hide the worker's metrics.
            LOG.log(
                self._log_throttle.level(repr(error)), "Cannot read the metrics in %s: %r", DIRECTORY_VARIABLE, error
            )

    def _archive_exited(self) -> None:
        for path in list(self.directory.glob("*.db")):
            if (match := _PROCESS_FILE.fullmatch(path.name)) is None or _is_alive(int(match[2])):
                continue
            kind = match[1]
            # The file is empty if its process was killed while it created the file.
            if kind.startswith(_ENDS_WITH_PROCESS) or (kind in _COMBINE and not path.stat().st_size):
                path.unlink()
            elif kind in _COMBINE:
                _move_to_archive(path, self.directory / f"{kind}_archive.db", _COMBINE[kind])


@contextlib.contextmanager
def collect_application_metrics() -> Iterator[ApplicationMetrics | None]:
    """Use the directory that the environment names, or else a temporary one. Yields None if there can be none."""
    with contextlib.ExitStack() as stack:
        try:
            directory = os.environ.get(DIRECTORY_VARIABLE) or stack.enter_context(_temporary_directory())
        except OSError as error:
            LOG.warning(
                "Not serving the application's own metrics: %s. Set %s to a writable directory.",
                error,
                DIRECTORY_VARIABLE,
            )
            metrics = None
        else:
            metrics, stopped = ApplicationMetrics(Path(directory)), threading.Event()
            stack.callback(stopped.set)
            threading.Thread(target=metrics.archive_until, args=[stopped], name="echomq-metrics", daemon=True).start()
        yield metrics


@contextlib.contextmanager
def _temporary_directory() -> Iterator[str]:
    """Create a directory, and delete those that killed supervisors have left behind.

    A directory is locked while it is in use. The lock also keeps systemd-tmpfiles from deleting old files there.
    """
    for marker in Path(tempfile.gettempdir()).glob(f"{_DIRECTORY_PREFIX}*/{_LOCKED_MARKER}"):
        with contextlib.suppress(OSError), _lock(marker.parent):
            shutil.rmtree(marker.parent)
    with (
        tempfile.TemporaryDirectory(prefix=_DIRECTORY_PREFIX, ignore_cleanup_errors=True) as directory,
        contextlib.ExitStack() as stack,
    ):
        with contextlib.suppress(OSError):  # The file system may have no locks.
            stack.enter_context(_lock(Path(directory)))
            Path(directory, _LOCKED_MARKER).touch()
        yield directory


@contextlib.contextmanager
def _lock(directory: Path) -> Iterator[None]:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(fd)


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True


def _read_samples(path: Path) -> dict[str, _Sample]:
    return {key: (value, timestamp) for key, value, timestamp, _ in _ValueFile.read_all_values_from_file(path)}


def _move_to_archive(path: Path, archive_path: Path, combine: Callable[[_Sample, _Sample], _Sample]) -> None:
    samples = _read_samples(path)
    with contextlib.closing(_ValueFile(archive_path)) as archive:
        archived = _read_samples(archive_path)
        path.unlink()  # First, because a file that cannot be deleted would be added again at every call.
        for key, sample in samples.items():
            archive.write_value(key, *(combine(archived[key], sample) if key in archived else sample))
