"""Reduces a failing plan by leaving out events, calls and options for as long as it still fails."""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from tests.simulator.plan import Plan
from tests.simulator.producer import ROUTES


def shrink(plan: Plan, fails: Callable[[Plan], bool], *, max_runs: int = 300) -> Plan:
    data = msgspec.json.decode(msgspec.json.encode(plan))
    tried = {str(plan)}

    def still_fails() -> bool:
        nonlocal plan
        candidate = _to_plan(data)
        if candidate is None or str(candidate) in tried or len(tried) > max_runs:
            return False
        tried.add(str(candidate))
        if fails(candidate):
            plan = candidate
        return plan is candidate

    previous = None
    while plan is not previous:
        previous = plan
        _shrink_list(data["events"], still_fails)
        for container in _containers(data):
            (_shrink_list if isinstance(container, list) else _shrink_dict)(container, still_fails)
    return plan


def _to_plan(data: object) -> Plan | None:
    try:
        plan = msgspec.json.decode(msgspec.json.encode(data), type=Plan)
    except msgspec.ValidationError:
        return None
    tasks = {call.task for call in plan.calls.values()} | {event.task for event in plan.events if event.task}
    has_calls = all(event.calls for event in plan.events if event.do in ROUTES)
    return plan if has_calls and tasks <= plan.tasks.keys() else None


def _containers(value: Any) -> Iterator[Any]:
    """Yield the lists and dicts, each before those that it still contains afterwards."""
    if isinstance(value, list | dict):
        yield value
        for child in list(value.values() if isinstance(value, dict) else value):
            yield from _containers(child)


def _shrink_list(items: Any, still_fails: Callable[[], bool]) -> None:
    size = len(items)
    while size := size // 2:
        for start in reversed(range(0, len(items), size)):
            removed = items[start : start + size]
            del items[start : start + size]
            if not still_fails():
                items[start:start] = removed


def _shrink_dict(fields: Any, still_fails: Callable[[], bool]) -> None:
    for name in list(fields):
        original = dict(fields)
        del fields[name]
        if not still_fails():
            fields.clear()
            fields.update(original)
