"""Internal helpers with no knowledge of queues."""
