"""Moving jobs to another queue, which may be on another node. See docs/protocol/moves.md."""
