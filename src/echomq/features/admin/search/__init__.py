"""Filters, and the scan that finds their jobs."""
