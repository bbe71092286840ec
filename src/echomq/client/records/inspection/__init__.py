"""What the inspector reports about queues, jobs, workflows and workers. No I/O."""
