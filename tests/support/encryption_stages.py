"""The settings of `encryption_keys` that run side by side in a rolling deploy."""

import pytest

_OLD, _NEW, _SECRET = "o" * 32, "n" * 32, "hash:" + "s" * 32

STAGES = {
    "off": ["none"],
    "reading": ["none", _OLD, _SECRET],
    "writing": [_OLD, "none", _SECRET],
    "on": [_OLD, _SECRET],
    "old_first": [_OLD, _NEW, _SECRET],
    "new_first": [_NEW, _OLD, _SECRET],
    "other_secret": [_OLD, "hash:" + "t" * 32],
}

_DEPLOYS = [("off", "reading"), ("reading", "writing"), ("writing", "on"), ("old_first", "new_first")]

adjacent_stages = pytest.mark.parametrize(("earlier", "later"), _DEPLOYS + [pair[::-1] for pair in _DEPLOYS[:3]])
