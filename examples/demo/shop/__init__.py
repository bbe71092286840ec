"""A simulated online shop that fills the dashboard. Start at `tasks`."""
