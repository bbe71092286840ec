"""The version of the running code. Asking `importlib.metadata` would add to every worker's start time and memory."""

from typing import Final

__version__: Final = "0.1.0"  # A test compares it with pyproject.toml.
