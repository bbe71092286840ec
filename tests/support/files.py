"""Lists files for the tests that scan the source code or the documentation."""

from pathlib import Path


def find_files(directory: Path, *patterns: str) -> list[Path]:
    """Return the files that match glob patterns such as `**/*.py`, in sorted order.

    After a folder has moved, a test that scans its old path would check nothing, and would keep passing. Each pattern
    therefore has to match at least one file.
    """
    found: set[Path] = set()
    for pattern in patterns:
        matches = {path for path in directory.glob(pattern) if path.is_file()}
        assert matches, f"No file in {directory} matches {pattern}. If the files have moved, update this test."
        found |= matches
    return sorted(found)
