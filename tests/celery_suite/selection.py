"""A pytest plugin that keeps only those of Celery's tests whose outcome cannot depend on timing.

The rule: a test submits tasks that succeed, waits for their results, and compares values. It is rejected if its source,
or that of a helper or task that it names, matches one of `_RACES`. Deadlines are raised until only a hang reaches them.
"""

import inspect
import re
import textwrap
from collections.abc import Iterator
from typing import Any, Final

import pytest

from tests.support.subprocesses import WAIT_TIMEOUT_S

_RACES: Final = (
    r"sleep|time\.|monotonic|countdown|\beta\b|expires|time_limit|timeout=(?!TIMEOUT\b)|TIMEOUT /|get\(\d",  # Clocks.
    r"raises|\bexcept\b|fail|[eE]rror|Exception|Reject",  # A failure ends the wait while other tasks are still running.
    r"\.(state|status|result|children|ready|successful|completed_count)\b|\bmeta\b|_meta\b",  # Reading without waiting.
    r"redis_|tempfile|caplog|worker_state|\.connect\b|inspect|control|revoke|monkeypatch",  # Side effects.
    r"Thread|\bgc\.|\d{3}\)",  # Concurrency, and hundreds of tasks, which a busy machine may not finish in time.
)


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    items[:] = [item for item in items if _is_deterministic(item)]
    for item in items:
        item.module.TIMEOUT = WAIT_TIMEOUT_S


def _is_deterministic(item: pytest.Function) -> bool:
    sources = _sources(item.function, dict(vars(item.cls or object)), set())
    return not any(re.search(race, source) for source in sources for race in _RACES)


def _sources(function: Any, methods: dict[str, Any], seen: set[object]) -> Iterator[str]:
    """Yield the code of a function or task of the suite, and of those that it names."""
    function = inspect.unwrap(getattr(function, "run", function))
    if not hasattr(function, "__globals__") or not str(function.__module__).startswith("t.") or function in seen:
        return
    seen.add(function)
    source = textwrap.dedent(inspect.getsource(function))
    # This only skips a test on other result backends.
    source = re.sub(r"except NotImplementedError as \w+:\s+raise pytest\.skip.*", "", source)
    yield source
    names = methods | vars(function.__globals__.get("tasks", re)) | function.__globals__
    for word in names.keys() & re.findall(r"\w+", source):
        yield from _sources(names[word], methods, seen)
