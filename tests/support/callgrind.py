"""Counts the instructions of a server with callgrind. The counts cover the whole process, but not the kernel."""

import re
import shlex
from pathlib import Path

from tests.support.connection import RawConnection
from tests.support.servers import server_binary


def write_launcher(directory: Path) -> str:
    """Return a program that runs the server under callgrind, which saves and resets its count at each ECHO."""
    options = ["--tool=callgrind", "--quiet", "--dump-before=echoCommand", f"--callgrind-out-file={directory}/count"]
    launcher = directory / "server"
    launcher.write_text(f'#!/bin/sh\nexec valgrind --vgdb=no {shlex.join([*options, server_binary()])} "$@"\n')
    launcher.chmod(0o755)
    return str(launcher)


def read_count(client: RawConnection, directory: Path) -> int:
    """Return the number of instructions since the previous call."""
    client.execute("ECHO", "")
    (dump,) = directory.glob("count.*")
    (count,) = re.findall(rb"^totals: (\d+)", dump.read_bytes(), re.MULTILINE)
    dump.unlink()
    return int(count)
