"""Acknowledges finished attempts, that is, tells the server to complete, retry, release or dead-letter their jobs.

`acker.py` sends these acknowledgements, along with the records that `history.py` encodes.
"""
