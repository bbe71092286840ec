"""Serialization of task arguments and results."""
