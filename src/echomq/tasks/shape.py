"""What a task takes and returns, worked out as soon as its hints can be read.

A hint may name what its module defines further down, so a hint that cannot be read where the task is declared is tried
again at the first use. Only then is it an error.
"""

from collections.abc import Callable

from echomq.errors import InvalidTaskError
from echomq.tasks.arguments import ArgumentCodec
from echomq.tasks.encoding import Encoding
from echomq.tasks.hints import UnresolvedHintError, UnsupportedHintError
from echomq.tasks.results import ResultCodec
from echomq.tasks.signature import TaskSignature, inspect_signature

__all__ = ["TaskSchema"]


class TaskSchema:
    """The signature of a task and what encodes by it. Safe to use from several threads."""

    __slots__ = ("_arguments", "_encoding", "_function", "_results", "_signature", "_task")

    def __init__(self, task: str, function: Callable[..., object], encoding: Encoding) -> None:
        self._task = task
        self._function = function
        self._encoding: Encoding = encoding
        self._signature: TaskSignature | None = None
        self._arguments: dict[Encoding, ArgumentCodec] = {}
        self._results: ResultCodec | None = None

    @property
    def signature(self) -> TaskSignature:
        """What the function takes. Raises `InvalidTaskError` as long as a hint cannot be read."""
        if self._signature is None:
            try:
                self._signature = inspect_signature(self._function)
            except (UnresolvedHintError, UnsupportedHintError) as error:
                raise self._refused(error) from error
        return self._signature

    @property
    def results(self) -> ResultCodec:
        """What encodes results. Raises `InvalidTaskError` as `signature` does."""
        if self._results is None:
            self._results = ResultCodec(self._task, self.signature.returns, self._encoding)
        return self._results

    def arguments(self, encoding: Encoding) -> ArgumentCodec:
        """Return what encodes arguments. Raises `InvalidTaskError` as `signature` does.

        Payloads may lie in the queue that were written when the task had another encoding.
        """
        coder = self._arguments.get(encoding)
        if coder is None:
            coder = self._arguments[encoding] = ArgumentCodec(self._task, self.signature, encoding)
        return coder

    def check(self) -> None:
        """Raise `InvalidTaskError` for what is wrong for good; pass over hints that may name what comes later."""
        try:
            self.arguments(self._encoding)
        except InvalidTaskError as error:
            if not isinstance(error.__cause__, UnresolvedHintError):
                raise

    def _refused(self, error: UnresolvedHintError | UnsupportedHintError) -> InvalidTaskError:
        if error.parameter == "return":
            return InvalidTaskError(self._task, f"its result {error}")
        return InvalidTaskError(self._task, str(error), parameter=error.parameter)
