"""The shape of a task's arguments and result, and its changes between versions.

`TaskSchema` derives the codecs from the function's annotations on first use. `Upgrades` migrates the arguments of a job
that was enqueued for an older `version` of the task. Each `TaskDefinition` has one of each.
"""

import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cached_property, partial
from typing import Any, Final

from echomq._redaction import ALL_ARGUMENTS
from echomq._utils.validation import (
    to_plain_number,
)
from echomq.engine.tasks.arguments import ArgumentCodec
from echomq.engine.tasks.signature import TaskSignature, inspect_signature
from echomq.errors import DecodeError, InvalidOptionError, InvalidTaskError, UnknownTaskError
from echomq.serialization.codecs import Encoding
from echomq.serialization.hints import (
    UnregisteredTypeError,
    UnresolvedHintError,
    UnsupportedHintError,
)
from echomq.serialization.results import ResultCodec
from echomq.serialization.tags import TypeRegistry

_log: Final = logging.getLogger("echomq.tasks")

Upgrade = Callable[[dict[str, Any]], dict[str, Any]]
"""Converts the arguments of one payload version to those of the next."""


class TaskSchema:
    """A task's signature and the codecs derived from it. Thread-safe.

    Everything is built lazily, because annotations may refer to classes that are defined or registered later. The
    accessors raise `InvalidTaskError` if an annotation is unsupported.

    Attributes:
        types: The application's registered types.
        is_lenient: Whether a value that does not match its annotation only causes a warning.
    """

    def __init__(
        self,
        task: str,
        function: Callable[..., object],
        encoding: Encoding,
        types: TypeRegistry,
        *,
        supplied: Sequence[str] = (),
        stores_result: bool = True,
        is_batch: bool = False,
        is_lenient: bool = False,
        public_names: Collection[str] = (),
    ) -> None:
        # The parameters that the task's tags and limit use. Operators can see those, so they must not be secret.
        self._public_names = public_names
        self.is_lenient = is_lenient
        self._warned: set[str] = set()
        self._task = task
        self._inspect = partial(
            inspect_signature, function, types, supplied=supplied, stores_result=stores_result, is_batch=is_batch
        )
        self._encoding: Encoding = encoding
        self.types = types
        self._arguments: dict[Encoding, ArgumentCodec] = {}

    @cached_property
    def signature(self) -> TaskSignature:
        """The function's parameters and return type."""
        try:
            return self._check_secrets(self._inspect())
        except (UnresolvedHintError, UnsupportedHintError) as error:
            raise self._invalid_task(error) from error

    @cached_property
    def results(self) -> ResultCodec:
        """The codec for return values."""
        warn = self.warn if self.is_lenient else None
        return ResultCodec(self._task, self.signature.returns, self._encoding, self.types, warn)

    @cached_property
    def codec(self) -> ArgumentCodec:
        """The argument codec for the task's own encoding."""
        return self.arguments(self._encoding)

    def arguments(self, encoding: Encoding) -> ArgumentCodec:
        """Return the argument codec for `encoding`. Queued jobs may predate a change of the task's encoding."""
        codec = self._arguments.get(encoding)
        if codec is None:
            warn = self.warn if self.is_lenient else None
            codec = self._arguments[encoding] = ArgumentCodec(self._task, self.signature, encoding, self.types, warn)
        return codec

    def warn(self, parameter: str, problem: str) -> None:
        """Log the first type mismatch of a parameter, or of the result if `parameter` is "return"."""
        if parameter not in self._warned:
            self._warned.add(parameter)
            subject = "the return value" if parameter == "return" else f"the argument `{parameter}`"
            message = "Task %s: %s does not match its annotation (%s). Fix either one. This warning is logged once."
            _log.warning(message, self._task, subject, problem)

    def check(self) -> bool:
        """Validate the signature now, tolerating types that may still be defined or registered, or are imported lazily.

        Returns:
            Whether all types are known. If not, the caller should not use the schema yet, because it would cache a
            signature in which the undefined types are `Any`.
        """
        try:
            self._check_secrets(self._inspect(is_declaring=True))
        except UnresolvedHintError, UnregisteredTypeError:
            return False
        except UnsupportedHintError as error:
            raise self._invalid_task(error) from error
        return True

    def find_errors(self) -> Iterator[InvalidTaskError]:
        """Yield an error for each annotation that is invalid now.

        An inspection stops at its first error. To find the next error, inspect again with the invalid parameter listed
        as `supplied`, which makes the inspection ignore its annotation.
        """
        skipped = list(self._inspect.keywords["supplied"])
        while True:
            try:
                self._check_secrets(self._inspect(supplied=skipped))
            except (UnresolvedHintError, UnsupportedHintError) as error:
                if error.parameter in skipped:  # Skipping had no effect, as for "return".
                    return
                skipped.append(error.parameter)
                yield self._invalid_task(error)
            else:
                return

    def _check_secrets(self, signature: TaskSignature) -> TaskSignature:
        """Reject a secret parameter that a tag or a limit uses.

        A limit's key is only stored as a hash, but the hash of a short secret is easy to reverse.
        """
        secret = signature.secret_names  # A credential that is not declared, such as `api_key`, can be a limit's key.
        named = {param.name for param in signature.parameters if not param.is_variadic}
        for name in self._public_names:
            # `ALL_ARGUMENTS` means that `**kwargs` is secret, which covers every name that is not a named parameter.
            if name in secret or (ALL_ARGUMENTS in signature.secret_paths and name not in named):
                problem = "contains a `Secret`, so it cannot be in a tag or a limit's key or cost, which are shown."
                raise UnsupportedHintError(name, f"{problem} Use an id instead.")
        return signature

    def _invalid_task(self, error: UnresolvedHintError | UnsupportedHintError) -> InvalidTaskError:
        if error.parameter == "return":
            return InvalidTaskError(self._task, f"the return value {error}")
        return InvalidTaskError(self._task, str(error), parameter=error.parameter)


class Upgrades:
    """The chain of migrations that brings older payloads up to a task's current `version`."""

    __slots__ = ("_steps", "_task", "version")

    def __init__(self, task: str, version: int) -> None:
        self._task = task
        self._steps: dict[int, Upgrade] = {}
        self.version = version

    def add(self, from_version: int, upgrade: Upgrade) -> None:
        """Register the migration from `from_version` to the next version."""
        from_version = to_plain_number(from_version)
        if not isinstance(from_version, int) or isinstance(from_version, bool) or not 1 <= from_version < self.version:
            expected = f"a positive integer below the task's version ({self.version})"
            raise InvalidOptionError("from_version", from_version, expected)
        if from_version in self._steps:
            raise InvalidTaskError(self._task, f"an upgrade from version {from_version} is already registered")
        self._steps[from_version] = upgrade

    def apply(self, arguments: dict[str, Any], version: int) -> dict[str, Any]:
        """Migrate arguments from `version` to the current version.

        Raises:
            UnknownTaskError: The payload is newer than the task. Another worker may be able to run it.
            DecodeError: A migration is missing, raises an exception or does not return a dict.
        """
        if version > self.version:
            reason = f"is registered at version {self.version}, but the job needs version {version}"
            raise UnknownTaskError(self._task, reason, version=version)
        for step in range(version, self.version):
            arguments = self._apply_step(step, arguments)
        return arguments

    def _apply_step(self, from_version: int, arguments: dict[str, Any]) -> dict[str, Any]:
        step = f"the upgrade from version {from_version}"
        upgrade = self._steps.get(from_version)
        if upgrade is None:
            raise DecodeError(self._task, f"{step} is missing")
        try:
            upgraded: object = upgrade(arguments)
        except Exception as error:
            raise DecodeError(self._task, f"{step} raised {type(error).__name__}") from error
        if not isinstance(upgraded, dict):
            raise DecodeError(self._task, f"{step} returned {type(upgraded).__name__} instead of a dict")
        return upgraded
