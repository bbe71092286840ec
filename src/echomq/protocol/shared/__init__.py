"""State that all processes of an application share: sets of markers, named rate limits and elections."""
