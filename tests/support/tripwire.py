"""Shows whether anything has unpickled a value, in any process and through any of pickle's functions."""

import os
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Tripwire:
    """Unpickling this creates the directory `path`."""

    path: Path

    def __reduce__(self) -> tuple[object, ...]:
        return os.makedirs, (str(self.path), 0o700, True)
