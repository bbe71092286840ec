"""Runs `echomq worker` for the queues in its arguments, and stops it when the process that started this one ends."""

import subprocess
import sys

WEIGHTS = {"orders": 3, "emails": 2, "webhooks": 2, "media": 2, "reports": 1, "returns": 1}

if __name__ == "__main__":
    queues = ",".join(f"{queue}:{WEIGHTS[queue]}" for queue in sys.argv[1:])
    command = [sys.executable, "-m", "echomq", "worker", "examples.demo.shop.tasks:app", f"--queues={queues}"]
    # The simulated failures would look like failures of the demo, so they are not logged.
    with subprocess.Popen([*command, "--log-level=critical"], stdin=subprocess.DEVNULL) as worker:  # noqa: S603
        sys.stdin.read()  # Returns when the demo exits, even if it is killed.
        worker.kill()  # The server is about to be deleted, so running jobs need not finish.
