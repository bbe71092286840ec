"""Clients attach and detach at random while clients and daemons are killed."""

import contextlib
import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from echomq.embedded import acquire
from tests.faults.embedded.harness import StateDir
from tests.support.subprocesses import wait_for_exit

_CLIENTS = 6
_ROUNDS = 12
_LINGER_MS = 50
_PROGRAM = Path(__file__).with_name("stress_client.py")


@pytest.mark.extended
def test_no_acknowledged_write_is_lost(state_dir: StateDir) -> None:
    seed = random.randrange(1 << 32)
    rng = random.Random(seed)
    clients = [_start(state_dir, seed + number) for number in range(_CLIENTS)]
    values: list[int] = []
    killed_daemons: set[int] = set()
    for number, client in enumerate(clients):
        assert client.stdout is not None
        for line in client.stdout:
            values.append(int(line))
            if rng.random() < 0.2:
                _kill_daemon(state_dir, killed_daemons)
            if number % 2 and rng.random() < 0.05:
                client.kill()
        code = client.wait()
        client.stdout.close()
        assert code == 0 or (number % 2 and code == -signal.SIGKILL), f"seed {seed}"
    wait_for_exit(*killed_daemons)  # SIGKILL is asynchronous, and a daemon that still holds its lock is not replaced.
    # This also cleans up a server whose daemon was killed after the last client left.
    with acquire(state_dir.path, linger_ms=state_dir.linger_ms):
        stored = int(str(state_dir.call("GET", "counted")))
    state_dir.wait_until_stopped()
    # No value repeats across restarts. Each killed client may have incremented once without printing.
    assert len(set(values)) == len(values), f"seed {seed}"
    assert len(values) <= stored <= len(values) + _CLIENTS // 2, f"seed {seed}"
    assert max(values) <= stored
    assert killed_daemons, f"seed {seed}: no daemon was killed"


def _start(state_dir: StateDir, seed: int) -> "subprocess.Popen[str]":
    args = [str(state_dir.path), str(_LINGER_MS), str(_ROUNDS), str(seed)]
    return subprocess.Popen([sys.executable, str(_PROGRAM), *args], stdout=subprocess.PIPE, text=True)


def _kill_daemon(state_dir: StateDir, killed: set[int]) -> None:
    with contextlib.suppress(IndexError, ProcessLookupError):
        pid = state_dir.daemon_pid()
        # Skip daemons that have exited, because their PID may have been reused.
        if pid not in killed and "stopped" not in state_dir.log().splitlines()[-1]:
            killed.add(pid)
            os.kill(pid, signal.SIGKILL)
