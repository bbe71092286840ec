"""Adds middleware in a module that the tasks do not import."""

from tests.integration.engine.worker.hook_tasks import FileRecorder, app

app.add_middleware(FileRecorder())
