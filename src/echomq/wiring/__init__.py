"""Attaches the features to the engine. With `app.py`, this is the only place that names them all."""
