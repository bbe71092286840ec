"""The producer of a deployment: `python -m costs.producer APPLICATION`.

It reads lines of the form `[PHASE, CASE, COUNT]`, runs that phase of the case's `Work`, and answers with an empty line.
"""

import importlib
import json
import os
import sys

answers = os.fdopen(os.dup(1), "w")
os.dup2(2, 1)  # What the application prints goes to the log.
works = importlib.import_module(f"costs.apps.{sys.argv[1]}").WORK
print(file=answers, flush=True)
sent = None
for line in sys.stdin:
    phase, name, count = json.loads(line)
    if phase == "prepare":
        works[name].prepare(count)
    elif phase == "send":
        sent = works[name].send(count)
    else:
        works[name].read(sent)
        sent = None
    print(file=answers, flush=True)
