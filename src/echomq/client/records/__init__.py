"""The values that the clients return, and the logic that builds them. No I/O."""
