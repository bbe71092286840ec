"""The low-level clients of one queue, whose methods each run a transition."""
