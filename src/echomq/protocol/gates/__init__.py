"""Limiters, each of which enforces the limit of one task or key.

Keys, fields and scripts call a limiter a *gate*. See docs/protocol/gates.md.
"""
