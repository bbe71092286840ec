"""The part that runs in a worker: it reports to the registry, and applies what operators ask."""
