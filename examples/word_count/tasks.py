"""Count the words in many files: one job per file, and one that merges the counts."""

import re
from collections import Counter
from pathlib import Path

from echomq import EchoMQ

app = EchoMQ()


@app.task
def count_words(path: Path) -> dict[str, int]:
    counts: Counter[str] = Counter()
    with path.open(encoding="utf-8", errors="replace") as file:
        for line in file:
            counts.update(re.findall(r"[^\W\d_]+", line.lower()))
    return dict(counts)


@app.task
def most_common(counts: list[dict[str, int]], limit: int) -> list[tuple[str, int]]:
    merged: Counter[str] = Counter()
    for file_counts in counts:
        merged.update(file_counts)
    return merged.most_common(limit)
