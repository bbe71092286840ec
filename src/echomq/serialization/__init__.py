"""Serialization of task arguments and results, driven by type annotations."""
