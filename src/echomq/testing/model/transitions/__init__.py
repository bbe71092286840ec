"""Model implementations of the transitions."""
