"""Task processes, the subprocesses that run one `def` job at a time."""
