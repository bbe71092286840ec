"""Storing, advancing and reading workflows. See docs/protocol/workflows.md."""
