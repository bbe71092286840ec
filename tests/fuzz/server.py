"""Start servers for the fuzzers, optionally with the sanitizer runtime preloaded."""

import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import cast

from tests.support.connection import RawConnection
from tests.support.servers import server_binary

__all__ = ["fuzz_server", "wait_for_replication"]


def _ld_preload(directory: Path, asan: str) -> str:
    """Return the LD_PRELOAD value needed to load a sanitized module."""
    shim, source = directory / "no_deepbind.so", Path(__file__).with_name("no_deepbind.c")
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", str(shim), str(source), "-ldl"], check=True)
    asan = asan or subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip()
    return f"{shim}:{asan}"


@contextmanager
def fuzz_server(
    directory: Path, *arguments: str, sanitized: bool, fail_alloc_one_in: int = 0, asan: str = ""
) -> Iterator[tuple[str, subprocess.Popen[bytes]]]:
    """Start a server and yield its socket path and process. It writes `output` and `log` in `directory`.

    `asan` is the path of the ASan runtime, and defaults to gcc's.
    """
    directory.mkdir(parents=True)
    path = str(directory / "s.sock")
    env = {"PATH": "/usr/bin:/bin", "EMQ_FAIL_ALLOC_ONE_IN": str(fail_alloc_one_in)}
    if sanitized:
        # Overwrite freed memory, so that a use after free also crashes the uninstrumented server.
        env["ASAN_OPTIONS"] = (
            "detect_leaks=0:abort_on_error=1:max_free_fill_size=65536:free_fill_byte=253:handle_segv=0:verify_asan_link_order=0"
        )
        env["UBSAN_OPTIONS"] = "halt_on_error=1:print_stacktrace=1:abort_on_error=1"
        env["LD_PRELOAD"] = _ld_preload(directory, asan)
    command = [server_binary(), "--unixsocket", path, "--dir", str(directory), "--logfile", str(directory / "log")]
    command += ["--save", "", "--appendonly", "no", "--repl-diskless-sync-delay", "0", "--bind", "127.0.0.1"]
    command += ["--crash-memcheck-enabled", "no", "--enable-debug-command", "yes", *arguments]
    with (directory / "output").open("wb") as output:
        process = subprocess.Popen(command, env=env, stdout=output, stderr=output)
    try:
        for _ in range(2000):
            try:
                RawConnection(path).close()
                break
            except OSError:
                if process.poll() is not None:
                    raise RuntimeError((directory / "output").read_text() + (directory / "log").read_text()) from None
                time.sleep(0.01)
        else:
            raise RuntimeError("the server did not start")
        yield path, process
    finally:
        process.kill()
        process.wait()


def wait_for_replication(replica: RawConnection) -> None:
    """Wait until the replica has finished its initial sync."""
    for _ in range(2000):
        if b"master_link_status:up" in cast("bytes", replica.execute("INFO", "replication")):
            return
        time.sleep(0.01)
    raise RuntimeError("the replica did not sync")
