"""`Task` and its decorators. They are above the engine and workflows, because a task starts both jobs and nodes."""
