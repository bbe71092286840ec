"""Checks the cost of a job against `budgets.json`."""
