"""Leasing jobs to workers. See docs/protocol/claiming.md."""
