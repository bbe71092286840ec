"""What the jobs of the real-work scenarios do. Each module has a function `run`, and knows nothing about job queues."""
