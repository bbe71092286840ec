"""Read the state of queues, workers and jobs, for operators."""
