"""A module that takes a moment to import, and can only begin to do so once in a process."""

import sys
import time

assert vars(sys).setdefault(__name__, first := object()) is first
for _ in range(10):
    time.sleep(0.0002)
IS_READY = True
