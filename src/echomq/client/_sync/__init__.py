# Generated from client/_async/__init__.py by tools/generate_sync.py. Do not edit.
"""Client implementations for a single queue."""
