"""A client process for tests: python client.py STATE_DIR LINGER_MS [GATE].

It waits for the optional GATE lock, attaches, and prints the server's identity as JSON. It then runs one command per
input line and prints the reply. The special command `fork` makes the parent exit without cleanup while its child
continues.
"""

import fcntl
import json
import os
import sys
from pathlib import Path

from echomq.embedded import acquire
from echomq.embedded.probe import ProbeConnection


def emit(value: object) -> None:
    print(json.dumps(value), flush=True)


def main() -> None:
    state_dir, linger_ms, *gate = sys.argv[1:]
    if gate:
        emit("waiting")
        with Path(gate[0]).open() as barrier:
            fcntl.flock(barrier, fcntl.LOCK_SH)
    with acquire(Path(state_dir), linger_ms=int(linger_ms)) as server:
        connection = ProbeConnection.open(server.socket_path)
        info = str(connection.call("INFO", "server"))
        run_id = next(line.split(":")[1] for line in info.splitlines() if line.startswith("run_id:"))
        emit({"run_id": run_id, "url": server.url, "socket": str(server.socket_path)})
        for line in sys.stdin:
            if line == "fork\n":
                if os.fork():
                    os._exit(0)
                emit(os.getpid())
                continue
            reply = connection.call(*line.split())
            emit(reply if isinstance(reply, str | int | None) else str(reply))
        connection.close()


main()
