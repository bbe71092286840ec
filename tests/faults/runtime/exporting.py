"""An application whose jobs allocate much memory in small pieces."""

import os

import psutil

from echomq import EchoMQ
from tests.faults.runtime.pinning import pin_default_jobs

app = EchoMQ()

_ROW_BYTES = 4_096
_cache: list[bytes] = []


def _export(mib: int) -> None:
    rows = []
    for number in range(mib * 2**20 // _ROW_BYTES):
        rows.append(b"x" * (_ROW_BYTES - number % 2))
        if number % 1_000 == 0:
            _cache.append(b"x" * (_ROW_BYTES - number % 2))  # glibc only shrinks a heap from its end.


def _describe_process() -> tuple[int, int]:
    return os.getpid(), psutil.Process().memory_info().rss


@app.task
def export_in_thread(mib: int) -> tuple[int, int]:
    """Return the pid, and the size of the process before the export."""
    before = _describe_process()
    _export(mib)
    return before


@app.task(executor="process")
def export_in_process(mib: int) -> tuple[int, int]:
    before = _describe_process()
    _export(mib)
    return before


pin_default_jobs(app)
