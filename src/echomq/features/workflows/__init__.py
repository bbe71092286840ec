"""Chains, groups and graphs of tasks. `echomq.workflows` exports the public names."""
