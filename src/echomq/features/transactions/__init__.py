"""The transactional outbox that the Django and SQLAlchemy integrations share. See docs/protocol/outbox.md.

Just before a commit, an integration stores the jobs of the transaction as rows (`producer.py`), and just after it,
sends them once (`sender.py`). Workers send every row again, which the server ignores if it has arrived, and delete
it (`relay.py`). All SQL is in `table.py`. The code is synchronous: asyncio callers reach it through a thread.
"""
