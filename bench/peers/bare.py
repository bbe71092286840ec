"""Baseline: a raw list on one socket, with no acknowledgements. Shows the limits of the machine."""

import socket
import time

import hiredis

from peers.tally import PAYLOAD, Tally, arguments, exit_with, ready, send_all

BATCH_SIZE = 1000

role, url, count = arguments()
connection = socket.socket(socket.AF_UNIX)
connection.connect(url.removeprefix("unix://"))
reader = hiredis.Reader()
tally = Tally(count, stamps=role == "idle")
tally.done = tally.report


def execute(*parts: str | int) -> object:
    """Send a command and return its reply."""
    connection.sendall(hiredis.pack_command(parts))
    while (reply := reader.gets()) is False:
        reader.feed(connection.recv(65536))
    return reply


if role == "idle":
    ready()
    while True:
        popped = execute("BLPOP", "bare", 0)
        assert isinstance(popped, list)
        tally.record(popped[1])
if role == "work":
    while True:
        taken = execute("LPOP", "bare", BATCH_SIZE)
        assert isinstance(taken, list)
        for payload in taken:
            tally.record(payload)
if role == "bulk":
    started = time.perf_counter()
    for start in range(0, count, BATCH_SIZE):
        execute("RPUSH", "bare", *[PAYLOAD] * min(BATCH_SIZE, count - start))
    exit_with({"seconds": time.perf_counter() - started})
send_all(role, count, lambda payload: execute("RPUSH", "bare", payload))
