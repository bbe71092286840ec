"""Job fetching."""
