"""Numbers of things, for a person.

What somebody may have meant who wrote a name that does not exist.
"""

from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final

__all__ = ["did_you_mean", "pluralize"]


def pluralize(count: int, what: str) -> str:
    """Return a number of things, and only of things whose plural ends in s: ``1 job``, ``2 jobs``."""
    return f"{count:,} {what}{'' if count == 1 else 's'}"


_ELSEWHERE: Final = {
    "retries": "max_attempts",
    "max_retries": "max_attempts",
    "retry": "max_attempts",
    "attempts": "max_attempts",
    "tries": "max_attempts",
    "time_limit": "timeout",
    "timeout_ms": "timeout",
    "retry_delay": "backoff",
    "retry_backoff": "backoff",
    "autoretry_for": "retry_on",
    "throws": "never_retry",
    "serializer": "encoding",
    "queue_name": "queue",
    "countdown": "delay",
    "delay_ms": "delay",
    "defer_by": "delay",
    "eta": "at",
    "run_at": "at",
    "defer_until": "at",
    "ttl": "expires_in",
    "expires": "expires_in",
    "max_age": "expires_in",
    "keep_result": "result_ttl",
    "result_expires": "result_ttl",
    "ignore_result": "result_ttl",
    "process": "cpu",
    "version": "v",
    "id": "job",
    "job_id": "job",
    "task_id": "job",
    "group": "lane",
    "tenant": "lane",
    "priority": "lane",
    "metadata": "headers",
}
"""What other programs call it, and what it is called here."""


def did_you_mean(name: str, names: Iterable[str]) -> str:
    """Return a question for the end of a sentence, as ``: do you mean `delay`?``, or nothing when there is no guess."""
    known = list(names)
    near = _ELSEWHERE.get(name)
    if near not in known:
        near = next(iter(get_close_matches(name, known, n=1)), None)
    return "" if near is None else f": do you mean `{near}`?"
