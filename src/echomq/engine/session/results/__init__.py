"""Waiting for job results and streaming job events."""
