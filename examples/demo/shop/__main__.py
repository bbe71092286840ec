"""Show the dashboard with a simulated workload until Ctrl-C.

The shop has a temporary server of its own, which makes every action on the dashboard harmless.
"""

import argparse
import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator

import uvicorn

from echomq import EchoMQ, EchoMQError
from echomq.dashboard import Dashboard
from echomq.testing import private_server
from examples.demo.shop.traffic import Traffic


def main() -> None:
    """Run the server, two workers, the producer and the dashboard."""
    parser = argparse.ArgumentParser(prog="python -m examples.demo.shop", description=__doc__)
    parser.add_argument("--port", type=int, default=8765, help="the dashboard's port; 0 picks a free one")
    parser.add_argument("--json", action="store_true", help="print the URLs of the dashboard and the server as JSON")
    args = parser.parse_args()
    try:
        listener = socket.create_server(("127.0.0.1", args.port))
    except (OSError, OverflowError) as error:
        sys.exit(f"Cannot listen on port {args.port}: {error}. Choose another with --port.")
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    url = f"http://127.0.0.1:{listener.getsockname()[1]}/"

    with (
        listener,
        private_server() as server,
        _start_worker(server.url, "orders", "emails", "webhooks"),
        _start_worker(server.url, "webhooks", "media", "reports", "returns"),
        EchoMQ(server.url, environ={}) as app,
        _producer(Traffic(app)),
    ):
        dashboard = Dashboard(app, auth="none")
        web = uvicorn.Server(
            uvicorn.Config(dashboard, log_level="warning", proxy_headers=False, timeout_graceful_shutdown=5)
        )
        # uvicorn raises the signal again after its shutdown, which must not interrupt the cleanup.
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, web.handle_exit)
        print(f"Simulating an online shop on the temporary server {server.url}. Press Ctrl-C to stop.", file=sys.stderr)
        print(json.dumps({"url": url, "server_url": server.url}) if args.json else url, flush=True)
        web.run([listener])


def _start_worker(url: str, *queues: str) -> "subprocess.Popen[bytes]":
    """Start a worker, which exits when its stdin is closed."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith("ECHOMQ_")}
    return subprocess.Popen(  # noqa: S603 - trusted command
        [sys.executable, "-m", "examples.demo.shop.worker", *queues],
        stdin=subprocess.PIPE,
        env={**environ, "ECHOMQ_URL": url},
        start_new_session=True,
    )


@contextlib.contextmanager
def _producer(traffic: Traffic) -> Iterator[None]:
    stop = threading.Event()

    def produce() -> None:
        for second in itertools.count():
            try:
                traffic.tick(second)
            except EchoMQError as error:
                print(f"Cannot enqueue: {error}", file=sys.stderr)
            if stop.wait(1):
                return

    traffic.start()
    thread = threading.Thread(target=produce)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


if __name__ == "__main__":
    main()
