"""Kill a worker mid-run and verify that no job is lost.

Enqueues one job per file to compute its size, line count and SHA-256. One of two workers is killed with SIGKILL while
it has active jobs, and every result is then verified. Exits with code 1 if any is missing or wrong. The demo uses a
temporary queue and does not modify the files.
"""

import argparse
import json
import os
import signal
import sys
from contextlib import ExitStack, closing
from pathlib import Path

from echomq.errors import EchoMQError, ValidationError
from echomq.testing import private_server
from examples.demo.display import create_display
from examples.demo.scenario import DemoOptions, run_demo
from examples.demo.summary import format_report, report_to_json
from examples.demo.text import escape
from examples.demo.workload import DEFAULT_MAX_FILES


def main() -> int:
    """Run the demo and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m examples.demo", description=__doc__)
    parser.add_argument("directory", nargs="?", type=Path, help="what to read (default: the Python standard library)")
    parser.add_argument("--limit", type=int, default=DEFAULT_MAX_FILES, help="maximum number of files")
    parser.add_argument("--url", help="server URL (default: $ECHOMQ_URL, or else a temporary server)")
    parser.add_argument("--json", action="store_true", help="print the report as JSON")
    args = parser.parse_args()

    for number in (signal.SIGINT, signal.SIGTERM):  # Exit through the `with` blocks, which clean up.
        signal.signal(number, lambda received, _frame: sys.exit(128 + received))
    try:
        with closing(ExitStack()) as stack, create_display(sys.stderr) as display:
            url = args.url or os.environ.get("ECHOMQ_URL") or stack.enter_context(private_server()).url
            report = run_demo(url, DemoOptions(directory=args.directory, limit=args.limit), display)
    except EchoMQError as error:
        print(f"demo: {error}", file=sys.stderr)
        return 2 if isinstance(error, ValidationError) else 1
    print(json.dumps(report_to_json(report)) if args.json else "\n".join(map(escape, format_report(report))))
    return 0 if report.is_ok else 1


if __name__ == "__main__":
    sys.exit(main())
