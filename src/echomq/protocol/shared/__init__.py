"""State that all processes of an application share: sets of markers, and named rate limits."""
