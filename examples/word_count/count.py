"""Print the most common words in the files below a directory."""

import argparse
import sys
from pathlib import Path

from echomq import ResultTimeoutError
from echomq.workflows import chain, group
from tasks import count_words, most_common

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("directory", type=Path)
parser.add_argument("--pattern", default="*.txt")
parser.add_argument("--limit", type=int, default=10)
options = parser.parse_args()

paths = sorted(options.directory.resolve().rglob(options.pattern))
workflow = chain(group(count_words.node(path) for path in paths), most_common.node(limit=options.limit))
handle = workflow.enqueue(name="word count")

while True:
    try:
        words = handle.result(timeout=1)
        break
    except ResultTimeoutError:
        print(handle.status(), file=sys.stderr)

for word, count in words:
    print(count, word)
