"""Registries, time series, events and the audit log. See docs/protocol/monitoring.md and events.md."""
