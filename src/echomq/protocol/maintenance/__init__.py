"""Promoting due jobs, reaping expired leases, purging dead jobs and repairing a queue."""
