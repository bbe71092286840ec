"""Erase the data of jobs, wherever it is stored."""
