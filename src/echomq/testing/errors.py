"""Exceptions raised by the test helpers."""

from echomq.errors import EchoMQError

__all__ = ["DrainLimitError", "LuaUnavailableError", "RequiresServerError"]


class RequiresServerError(EchoMQError):
    """The operation needs a real server, but the application is running in memory."""

    def __init__(self, feature: str) -> None:
        super().__init__(f"An in-memory application does not support {feature}. Run its jobs with `drain()`.")
        self.feature = feature


class LuaUnavailableError(EchoMQError, ImportError):
    """The in-memory server cannot run, because the `testing` extra is not installed."""

    def __init__(self) -> None:
        super().__init__(
            'Running echomq in memory requires lupa, from the "testing" extra.'
            ' Run pip install ".[testing]" in a checkout of echomq, or pip install "lupa>=2.6".'
        )


class DrainLimitError(EchoMQError):
    """A drain reached its `limit` while jobs were still ready.

    Attributes:
        attempts: The number of attempts that were run.
    """

    def __init__(self, attempts: int) -> None:
        super().__init__(
            f"Jobs are still ready after {attempts} attempts. Check for a task that enqueues itself or retries without"
            " a delay. To skip over a frequent schedule, call `clock.advance()` and then `drain()`. If this many"
            " attempts are expected, raise `limit`."
        )
        self.attempts = attempts
