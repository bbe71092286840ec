# Generated from client/_async/inspection/__init__.py by tools/generate_sync.py. Do not edit.
"""Read the state of queues, workers and jobs, for operators."""
