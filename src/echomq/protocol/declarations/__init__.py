"""Deciding which worker's code defines a schedule or the limits of a queue. See docs/protocol/declarations.md."""
