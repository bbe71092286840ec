"""The code that runs in a worker process. Unlike the supervisor, it loads the application."""
