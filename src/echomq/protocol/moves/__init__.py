"""Moving jobs to another queue, which may be on another cluster node. See docs/protocol/moves.md."""
