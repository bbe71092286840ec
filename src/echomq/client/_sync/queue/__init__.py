# Generated from client/_async/queue/__init__.py by tools/generate_sync.py. Do not edit.
"""The clients of one queue, which work with raw payloads."""
