"""The code that runs inside a task process. `process_main.py` is its entry point."""
