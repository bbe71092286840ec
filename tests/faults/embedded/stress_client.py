"""Repeatedly attach, increment a counter and detach: python stress_client.py STATE_DIR LINGER_MS ROUNDS SEED."""

import random
import sys
import time
from pathlib import Path

from echomq.embedded import acquire
from echomq.embedded.probe import ProbeConnection


def main() -> None:
    state_dir, linger_ms, rounds, seed = Path(sys.argv[1]), *map(int, sys.argv[2:])
    rng = random.Random(seed)
    for _ in range(rounds):
        with acquire(state_dir, linger_ms=linger_ms) as server, ProbeConnection.open(server.socket_path) as connection:
            for _ in range(3):
                print(connection.call("INCR", "counted"), flush=True)
        time.sleep(rng.uniform(0, 4 * linger_ms / 1000))


main()
