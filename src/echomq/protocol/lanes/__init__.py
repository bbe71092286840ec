"""Inspecting and configuring lanes."""
