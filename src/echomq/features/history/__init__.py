"""The records of finished jobs, and the memory budget that decides how long they are kept."""
