"""Run the server-dependent tests against other Valkey and Redis versions (`make test-servers`).

    python -m tools.server_matrix
    python -m tools.server_matrix --server /opt/redis/redis-server --extended

Unknown options are passed to pytest. A server that is unavailable on this machine is reported but is not a failure.
"""

import argparse
import os
import re
import subprocess
import sys
from pathlib import Path

from tools.fetch_servers import MissingServer, ServerBinary, fetch_servers, identify

_ROOT = Path(__file__).parents[1]
_TESTS = (
    "tests/contract",
    "tests/interop",
    "tests/property",
    "tests/module",
    "tests/integration/acl",
    "tests/integration/connector",
    "tests/integration/features/admin/test_inspector.py",
    "tests/integration/features/admin/test_search.py",
    "tests/integration/features/queue_clients",
    "tests/integration/features/schedules/test_schedules.py",
    "tests/integration/features/sharding/test_sharding.py",
    "tests/integration/features/sharding/test_sharding_cluster.py",
    "tests/integration/engine/producer",
    "tests/integration/engine/session",
    "tests/integration/engine/tasks",
    "tests/integration/engine/worker/test_processing.py",
    "tests/faults/connector",
    "tests/faults/test_module_replication.py",
    "tests/faults/worker/test_long_poll.py",
)


def main() -> int:
    """Run the tests on each server and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", action="append", type=Path, default=[], help="test this binary instead; repeatable")
    parser.add_argument("--oldest", action="store_true", help="test only the oldest version that is available")
    args, pytest_args = parser.parse_known_args()
    command = [sys.executable, "-m", "pytest", "-q", "-n", "auto", "--dist", "worksteal", *pytest_args, *_TESTS]
    failed = []
    servers = [identify(path, str(path)) for path in args.server] or list(fetch_servers(_ROOT / "build" / "servers"))
    if args.oldest and (available := [server for server in servers if isinstance(server, ServerBinary)]):
        servers = [min(available, key=_version)]
    for server in servers:
        if isinstance(server, MissingServer):
            print(f"Not tested: {server.reason}", flush=True)
            continue
        print(f"Testing {server.name}", flush=True)
        env = {**os.environ, "ECHOMQ_TEST_SERVER": str(server.path.absolute())}
        if subprocess.run(command, cwd=_ROOT, env=env, check=False).returncode:
            failed.append(server.name)
    if failed:
        print(f"Tests failed on: {', '.join(failed)}")
    return 1 if failed else 0


def _version(server: ServerBinary) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", server.name)]


if __name__ == "__main__":
    sys.exit(main())
