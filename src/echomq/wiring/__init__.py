"""Attaches the features, such as workflows and limits, to the engine, which enqueues and runs jobs.

The engine cannot import the features. This package and `app.py` are the only places that name them all.
"""
