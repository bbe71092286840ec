"""Helpers for controlling and inspecting an embedded server."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from echomq.embedded.locks import FileLock
from echomq.embedded.paths import ServerPaths
from echomq.embedded.probe import ProbeConnection, ServerStatus, server_status

__all__ = ["LINGER_MS", "TIMEOUT_S", "ClientProcess", "StateDir", "wait_until_free"]

LINGER_MS = 150
TIMEOUT_S = 30.0
_CLIENT = Path(__file__).with_name("client.py")


class ClientProcess:
    """A subprocess running client.py."""

    def __init__(self, state_dir: Path, *, gate: Path | None = None) -> None:
        command = [sys.executable, str(_CLIENT), str(state_dir), str(LINGER_MS), *([str(gate)] if gate else [])]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def read_reply(self) -> object:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, f"the client exited with {self.process.wait()}"
        reply: object = json.loads(line)
        return reply

    def wait_attached(self) -> dict[str, str]:
        reply = self.read_reply()
        assert isinstance(reply, dict)
        return reply

    def execute(self, command: str) -> object:
        assert self.process.stdin is not None
        self.process.stdin.write(command + "\n")
        self.process.stdin.flush()
        return self.read_reply()

    def detach(self) -> None:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.close()
        assert self.process.wait(TIMEOUT_S) == 0
        self.process.stdout.close()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(TIMEOUT_S)
        for stream in (self.process.stdin, self.process.stdout):
            if stream is not None:
                with contextlib.suppress(BrokenPipeError):
                    stream.close()


class StateDir:
    """A state directory under test."""

    linger_ms = LINGER_MS

    def __init__(self, path: Path) -> None:
        self.path = path
        self.paths = ServerPaths.for_state_dir(path)

    def start_client(self, *, gate: Path | None = None) -> ClientProcess:
        return ClientProcess(self.path, gate=gate)

    def log(self) -> str:
        return self.paths.daemon_log.read_text() if self.paths.daemon_log.exists() else ""

    def daemon_pid(self) -> int:
        return int(re.findall(r" \[(\d+)\] (?:started|adopted)", self.log())[-1])

    def server_pid(self) -> int:
        return int(self.paths.pid_file.read_text())

    def call(self, *args: str) -> object:
        with ProbeConnection.open(self.paths.socket) as connection:
            return connection.call(*args)

    def wait_until_stopped(self) -> None:
        """Wait until both the daemon and the server have released their locks."""
        for path in (self.paths.daemon_lock, self.paths.server_lock):
            wait_until_free(path)
        assert server_status(self.paths.socket) is ServerStatus.ABSENT

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while server_status(self.paths.socket) is not ServerStatus.READY:
            assert time.monotonic() < deadline, self.log()
            time.sleep(0.005)

    def kill_daemon(self) -> None:
        os.kill(self.daemon_pid(), signal.SIGKILL)
        wait_until_free(self.paths.daemon_lock)

    def clean(self) -> None:
        """Wait for the daemon and server to exit. If they do not, kill them and fail."""
        if not self.paths.data.exists():
            return
        try:
            self.wait_until_stopped()
        except AssertionError:
            with contextlib.suppress(OSError, IndexError, ValueError):
                os.kill(self.daemon_pid(), signal.SIGKILL)
            with contextlib.suppress(OSError, ValueError):
                os.kill(self.server_pid(), signal.SIGKILL)
            raise
        if self.paths.socket.parent != self.paths.state_dir:
            shutil.rmtree(self.paths.socket.parent)


def wait_until_free(path: Path) -> None:
    if not path.parent.exists():
        return
    lock = FileLock.acquire(path, shared=False, deadline=time.monotonic() + TIMEOUT_S)
    assert lock is not None, f"{path} is still held"
    lock.close()
