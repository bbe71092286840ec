"""Building workflows and passing results between their nodes. `echomq.workflows` exports the public names."""
