"""How payloads of older versions become payloads of the version that runs."""

from collections.abc import Callable
from typing import Any

from echomq.errors import DecodeError, InvalidOptionError, InvalidTaskError, UnknownTaskError

__all__ = ["Upgrade", "Upgrades"]

Upgrade = Callable[[dict[str, Any]], dict[str, Any]]
"""Arguments by name, as they stand in a payload of one version, to those of the next."""


class Upgrades:
    """The upgrades of one task, whose payloads are of version `v` today: one for each step from a version before."""

    __slots__ = ("_steps", "_task", "v")

    def __init__(self, task: str, v: int) -> None:
        self._task = task
        self._steps: dict[int, Upgrade] = {}
        self.v = v

    def add(self, from_version: int, upgrade: Upgrade) -> None:
        """Have payloads of `from_version` upgraded to the next version. Raises `InvalidOptionError` and `InvalidTaskError`."""
        if not isinstance(from_version, int) or isinstance(from_version, bool) or not 1 <= from_version < self.v:
            raise InvalidOptionError("from_version", from_version, f"a version before the task's own, v={self.v}")
        if from_version in self._steps:
            raise InvalidTaskError(self._task, f"it has two upgrades from v={from_version}")
        self._steps[from_version] = upgrade

    def apply(self, arguments: dict[str, Any], v: int) -> dict[str, Any]:
        """Return arguments of version `v` as those of today's, one step after the other.

        Raises `UnknownTaskError` for a later version, which another worker may know, and `DecodeError` when a step is missing,
        fails, or returns no dict.
        """
        if v > self.v:
            raise UnknownTaskError(self._task, f"is known here as v={self.v} only, and the payload is v={v}", version=v)
        for step in range(v, self.v):
            arguments = self._step(step, arguments)
        return arguments

    def _step(self, from_version: int, arguments: dict[str, Any]) -> dict[str, Any]:
        upgrade = self._steps.get(from_version)
        if upgrade is None:
            raise DecodeError(self._task, f"it is of v={from_version}, from which the task has no upgrade")
        try:
            upgraded: object = upgrade(arguments)
        except Exception as error:
            raise DecodeError(self._task, f"its upgrade from v={from_version} raised {type(error).__name__}") from error
        if not isinstance(upgraded, dict):
            raise DecodeError(
                self._task, f"its upgrade from v={from_version} returned a {type(upgraded).__name__}, not a dict"
            )
        return upgraded
