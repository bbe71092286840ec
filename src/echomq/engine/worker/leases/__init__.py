"""Renews the leases of the jobs that a worker holds."""
