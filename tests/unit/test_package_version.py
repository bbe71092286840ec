"""The version that the package and its workers report."""

from importlib import metadata

import echomq


def test_version_matches_the_installed_distribution() -> None:
    assert echomq.__version__ == metadata.version("echomq")
