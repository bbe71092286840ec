"""The clients of one queue, which work with raw payloads."""
