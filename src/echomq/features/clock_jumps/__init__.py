"""Detect jumps of the server's clock, which leases, delays and retention all use, and limit the damage."""
