"""Clients for jobs, lanes and schedules."""
