"""Building workflows and passing results between their steps. `echomq.workflows` exports the public names."""
