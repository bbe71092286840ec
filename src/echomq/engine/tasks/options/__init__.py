"""The names, tags, limits and uniqueness that a task declares."""
