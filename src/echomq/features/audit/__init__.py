"""The audit log: who has changed which jobs, queues and workers."""
