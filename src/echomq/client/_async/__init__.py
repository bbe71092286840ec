"""Client implementations for a single queue."""
