"""Job execution."""
