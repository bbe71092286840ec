"""Managing existing jobs: cancel, remove, reprocess, reschedule and update."""
