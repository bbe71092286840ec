"""Notices, which tell workers about jobs that their middleware would not see. See docs/protocol/notices.md."""
