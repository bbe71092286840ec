"""Actions on all jobs that match a filter."""
