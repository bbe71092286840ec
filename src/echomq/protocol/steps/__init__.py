"""A job's journal: its durable steps, sleeps and signals. See docs/protocol/steps.md."""
