"""Surviving jumps of the server's clock."""
