# Generated from client/_async/tasks/__init__.py by tools/generate_sync.py. Do not edit.
"""Enqueue tasks and workflows through the clients of their queues."""
