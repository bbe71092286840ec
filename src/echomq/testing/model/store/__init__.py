"""The in-memory keyspace."""
