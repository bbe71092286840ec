"""The version of the running code. Asking `importlib.metadata` would add to every worker's start time and memory."""

# The build and the release workflow read this line as text.
__version__ = "0.3.0"
