"""Stands in for the APIs of a warehouse and a payment provider, which carry out a request once per idempotency key."""

import sqlite3
from contextlib import closing


def call(action: str, subject: int | str, idempotency_key: str) -> str:
    with closing(sqlite3.connect("ledger.db", timeout=30)) as ledger, ledger:
        ledger.execute("CREATE TABLE IF NOT EXISTS requests (id INTEGER PRIMARY KEY, key TEXT UNIQUE, action, subject)")
        ledger.execute("INSERT OR IGNORE INTO requests VALUES (NULL, ?, ?, ?)", (idempotency_key, action, subject))
        (number,) = ledger.execute("SELECT id FROM requests WHERE key = ?", (idempotency_key,)).fetchone()
    return f"{action}-{number}"
