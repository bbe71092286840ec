"""Scanning the jobs of a queue, counting those that await a retry, and the tag index."""
