"""Enqueueing inside a database transaction, for the Django and SQLAlchemy integrations. See docs/transactions.md.

A job that is enqueued in a transaction waits for the commit (`selection.py`, `deferred.py`). A crash just after the
commit would lose that job, unless the application has a *transactional outbox*, a table in its own database:

1. Just before the commit, the integration stores the transaction's jobs as rows of that table (`producer.py`).
2. Just after the commit, it tries once to send them (`sender.py`).
3. Workers send every row again and then delete it (`relay.py`). The server ignores a row that has already arrived.

Deployments that share a database only take their own rows (`servers.py`). The queries are in `table.py`, and the
outbox's own connections in `access.py`. The outbox code is synchronous: asyncio callers use a thread.
"""
