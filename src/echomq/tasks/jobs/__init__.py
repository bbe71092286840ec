"""What users read about a job, and the filters that select jobs."""
