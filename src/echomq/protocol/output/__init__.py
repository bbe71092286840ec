"""The stored output of a job: one stream that its attempts append to."""
