"""Turns the calls of tasks into jobs on the server."""
