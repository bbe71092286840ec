"""`Task`, the `@app.task` decorators that create it, and the registration of tasks.

A task can both enqueue a job and become a node of a workflow. It imports the workflows feature for that, which the
engine may not do, so it lives here and not in `engine/tasks/`.
"""
