"""Enqueue tasks and workflows through the clients of their queues."""
