"""A short job that needs the GIL back after each of its queries to PostgreSQL."""

import functools
import time

import psycopg

QUERIES = 20


@functools.cache
def _connect() -> psycopg.Connection:
    """Return the connection of this process. The jobs run one at a time, so they never wait for it."""
    return psycopg.connect(autocommit=True)


def run() -> int:
    """Return the nanoseconds that the queries took."""
    connection = _connect()
    started = time.monotonic_ns()
    for number in range(QUERIES):
        connection.execute("SELECT customer FROM shop_order WHERE id = %s", (number,)).fetchone()
    return time.monotonic_ns() - started
