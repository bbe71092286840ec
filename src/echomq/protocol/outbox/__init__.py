"""Transitions that send the rows of a transactional outbox. See docs/protocol/outbox.md."""
