"""Acknowledging an attempt: complete, retry, release and delay."""
