"""The outcomes of jobs: results and history. See docs/protocol/events.md and history.md."""
