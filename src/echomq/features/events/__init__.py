"""Life-cycle events of jobs: publishing them, and subscribing to them."""
