"""The deploy scenario: a seeded mix of jobs, deploys, signals and crashes, and its checker."""
