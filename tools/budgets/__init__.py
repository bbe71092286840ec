"""Checks the cost of a job and of an idle worker against `budgets.json`."""
