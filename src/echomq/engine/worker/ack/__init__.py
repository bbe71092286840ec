"""Acknowledges finished attempts.

`history` encodes the record of an attempt, and `acker` sends it with the action that was chosen for it.
"""
