"""The background work of the features that a queue may or may not use."""
