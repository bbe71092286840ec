"""What a worker reports about itself.

`metrics` measures jobs, `reporter` writes to the worker registry and the series, and `events` publishes life-cycle
events.
"""
