"""Task processes, which run the tasks that have `executor="process"`."""
