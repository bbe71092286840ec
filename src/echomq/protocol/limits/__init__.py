"""Rate limits, lane limits, backlog limits and timed pauses. See docs/protocol/limits.md and backlog.md."""
