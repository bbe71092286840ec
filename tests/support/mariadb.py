"""A private MariaDB server. Tests that use it are marked `mariadb`."""

import contextlib
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.support.subprocesses import wait_until

__all__ = ["mariadb_server"]

_OPTIONS = ("--no-defaults", "--innodb-log-file-size=16M", "--innodb-flush-log-at-trx-commit=0", "--debug-no-sync")


@contextlib.contextmanager
def mariadb_server() -> Iterator[str]:
    """Run a server that lets anyone in for the duration of the block, and yield the path of its Unix socket."""
    program = shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")
    assert program is not None, "these tests need a MariaDB server: install it, or add `mariadbd` to PATH"
    with tempfile.TemporaryDirectory(prefix="emq-maria-") as directory:
        path, log = f"{directory}/socket", Path(directory, "log")
        # Without grant tables, an empty directory needs no installation step.
        command = [program, *_OPTIONS, f"--datadir={directory}", f"--socket={path}", f"--tmpdir={directory}"]
        command += ["--skip-grant-tables", "--skip-networking", *(["--user=root"] if os.geteuid() == 0 else [])]
        with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:

            def responds() -> bool:
                assert process.poll() is None, log.read_text()
                # PyMySQL would leak the socket of a refused connection, which fails whichever test collects it.
                with socket.socket(socket.AF_UNIX) as probe, contextlib.suppress(OSError):
                    probe.settimeout(1)
                    probe.connect(path)
                    return bool(probe.recv(1))  # The server starts the handshake once it is ready.
                return False

            try:
                wait_until(responds)
                yield path
            finally:
                process.kill()
