"""Routing of keys to servers."""
