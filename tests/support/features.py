"""Feature detection for the server under test (see `servers.server_binary`).

Tests that require a newer server are marked, and skipped on older ones:

    @needs("field_ttl")
    def test_...
"""

import re
import subprocess
from dataclasses import dataclass
from functools import cache
from typing import Final

import pytest

from tests.support.servers import server_binary

__all__ = ["FEATURES", "Feature", "ServerVersion", "has_feature", "needs", "server_version", "skip_reason"]


@dataclass(frozen=True, slots=True)
class Feature:
    """A server feature and the first version of each product that supports it."""

    description: str
    since: dict[str, tuple[int, int]]

    def is_supported_by(self, server: "ServerVersion") -> bool:
        return self.since.get(server.product, (99, 0)) <= server.version


@dataclass(frozen=True, slots=True)
class ServerVersion:
    """The product (`Valkey` or `Redis`) and version of a server binary."""

    product: str
    version: tuple[int, int]
    text: str

    def __str__(self) -> str:
        return f"{self.product} {self.text}"


FEATURES: Final = {
    "field_ttl": Feature("hash field expiration (HPEXPIRE)", {"Valkey": (9, 0), "Redis": (7, 4)}),
    "waitaof": Feature("WAITAOF", {"Valkey": (7, 2), "Redis": (7, 2)}),
    "no_touch": Feature("CLIENT NO-TOUCH", {"Valkey": (7, 2), "Redis": (7, 2)}),
    "module_categories": Feature("ACL categories for module commands (@write)", {"Valkey": (7, 2), "Redis": (7, 2)}),
    "prefix_acl": Feature("ACL checks for key prefixes", {"Valkey": (9, 1)}),
}


@cache
def server_version() -> ServerVersion:
    """Return the version of the server under test."""
    output = subprocess.run([server_binary(), "--version"], check=True, capture_output=True, text=True).stdout
    found = re.match(r"(Valkey|Redis) server v=((\d+)\.(\d+)\S*)", output)
    assert found is not None, f"{server_binary()} is neither Valkey nor Redis: {output}"
    return ServerVersion(found[1], (int(found[3]), int(found[4])), found[2])


def has_feature(feature: str) -> bool:
    """Return whether the server under test supports a feature."""
    return FEATURES[feature].is_supported_by(server_version())


def skip_reason(feature: str) -> str | None:
    """Return the skip message for an unsupported feature, or None if it is supported."""
    return None if has_feature(feature) else f"{server_version()} has no {feature}: {FEATURES[feature].description}"


def needs(feature: str) -> pytest.MarkDecorator:
    """Mark a test as requiring a server feature."""
    assert feature in FEATURES
    return pytest.mark.needs(feature)
