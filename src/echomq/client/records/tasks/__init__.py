"""The bookkeeping of a running task's durable steps and output. No I/O."""
