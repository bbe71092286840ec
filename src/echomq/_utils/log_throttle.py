"""Rate limiting for repeated log messages, so that a persistent fault stays visible without flooding the log."""

import logging


class LogThrottle:
    """Lets a repeated message through at exponentially growing intervals.

    The interval doubles from `initial` to `maximum`. By default it is measured in occurrences, so occurrences 1, 2, 4,
    ..., 64 are logged, and every 64th after that. This suits retry loops, whose backoff already limits the rate. To
    measure the interval in time instead, pass `now` to `should_log`.
    """

    __slots__ = ("_count", "_initial", "_interval", "_key", "_last_logged", "_maximum")

    def __init__(self, *, initial: int = 1, maximum: int = 64) -> None:
        self._initial = initial
        self._maximum = maximum
        self._key = ""
        self._count = 0
        self._interval = 0
        self._last_logged = 0

    def should_log(self, key: str = "", *, now: int | None = None) -> bool:
        """Record an occurrence and return whether to log it.

        Args:
            key: Identifies the message. A change of key resets the throttle.
            now: The current time, in the same unit as the intervals.
        """
        if key != self._key:
            self.reset()
            self._key = key
        self._count += 1
        position = self._count if now is None else now
        if 0 <= position - self._last_logged < self._interval:  # negative if the clock was set back
            return False
        self._last_logged = position
        self._interval = min(2 * self._interval or self._initial, self._maximum)
        return True

    def level(self, cause: BaseException | str, level: int = logging.WARNING) -> int:
        """Record an occurrence of an error or message and return `level`, or DEBUG if it is throttled."""
        return level if self.should_log(f"{type(cause).__name__} {cause}") else logging.DEBUG

    def reset(self) -> None:
        """Start over, typically because the failing operation has succeeded."""
        self._count = self._interval = 0
