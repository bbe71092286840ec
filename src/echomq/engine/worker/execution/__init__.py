"""Runs claimed jobs on the event loop, in threads or in subprocesses. The entry point is `executor`."""
