"""The worker registry, and remote control of running workers."""
