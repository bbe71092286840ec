"""The periodic work that keeps a queue moving, such as recovering expired leases."""
