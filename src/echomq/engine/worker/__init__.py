"""Fetches jobs, runs them, renews their leases and acknowledges their outcomes."""
