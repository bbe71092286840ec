"""Chooses the cases that a run leaves out, before pytest builds an item for each. See tests/README.md for the tiers.

The choice is the same in every run, and in each process of a parallel run.
"""

import re
import zlib
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest
from _pytest.mark import MarkMatcher
from _pytest.mark.expression import Expression
from _pytest.python import CallSpec

__all__ = ["REPEAT", "Selection"]

REPEAT: Final = (pytest.mark.slow, pytest.mark.sample(one_in=4))
"""The marks of a parameter that repeats a test on another implementation."""

# Other markers, such as `asyncio`, are added to the finished item, so only pytest can select by those.
_TIER_EXPRESSION: Final = re.compile(r"(?:(?:not|and|or|slow|smoke|extended|postgres|mariadb)\b ?)+")


@dataclass(frozen=True, slots=True)
class _Case:
    """One set of parameters of a test. `marks` includes those of its function, class and file."""

    name: str
    call: CallSpec
    marks: list[pytest.Mark]

    @property
    def body(self) -> object:
        return self.call.params.get("body")

    @property
    def shares(self) -> list[int]:
        return [mark.kwargs["one_in"] for mark in self.marks if mark.name == "sample" and not mark.args]

    @property
    def count(self) -> int | None:
        return next((mark.args[0] for mark in self.marks if mark.name == "sample" and mark.args), None)


class Selection:
    """A pytest plugin that implements the `extended` and `sample` markers, `--one-in` and `--sample`."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._is_extended: bool = config.getoption("--extended")
        self._one_in: int = config.getoption("--one-in")
        self._sample: int = config.getoption("--sample")
        expression = config.getoption("markexpr")
        self._tiers = Expression.compile(expression) if _TIER_EXPRESSION.fullmatch(expression) else None
        self._named = {argument.rpartition("::")[2] for argument in config.args}
        self._covered: set[tuple[Path, object]] = set()
        self._left_out: set[str] = set()

    @pytest.hookimpl(wrapper=True)
    def pytest_generate_tests(self, metafunc: pytest.Metafunc) -> Iterator[None]:
        yield
        test, calls = metafunc.definition, metafunc._calls
        marks = list(test.iter_markers())
        cases = [_Case(f"{test.name}[{call.id}]", call, [*call.marks, *marks]) for call in calls]
        cases = cases or [_Case(test.name, CallSpec(), marks)]
        chosen = {case.name for case in self._choose(test, cases)}
        kept = [case.call for case in cases if case.name in chosen or (calls and case.name in self._named)]
        if not kept:
            self._left_out.add(test.nodeid)
        if calls:
            metafunc._calls = kept or calls[:1]  # pytest builds at least one item for each function.

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        if excluded := {item for item in items if item.nodeid.partition("[")[0] in self._left_out}:
            self._config.hook.pytest_deselected(items=list(excluded))
            items[:] = [item for item in items if item not in excluded]

    def _choose(self, test: pytest.Item, cases: list[_Case]) -> list[_Case]:
        if not self._is_extended:
            cases = _apply_counts([case for case in cases if all(mark.name != "extended" for mark in case.marks)])
        if (tiers := self._tiers) is not None:
            cases = [case for case in cases if tiers.evaluate(MarkMatcher.from_markers(case.marks))]
        if self._is_extended or test.name in self._named:
            return cases
        return [case for case in cases if self._is_in_share(test.path, case)]

    def _is_in_share(self, path: Path, case: _Case) -> bool:
        """Choose by name, so that adding a test does not change the sample. Each file keeps its first case."""
        # With `sample(n)`, the case may be the only one that runs the test, and is then no repeat.
        shares = case.shares if case.count is None else []
        if (one_in := min(shares, default=self._one_in)) == 1:
            return True
        is_first = (path, case.body) not in self._covered
        self._covered.add((path, case.body))
        return is_first or zlib.crc32(case.name.encode()) % one_in == self._sample % one_in


def _apply_counts(cases: list[_Case]) -> list[_Case]:
    """Of the cases that are marked `sample(n)`, keep `n` evenly spaced ones for each implementation."""
    groups: dict[tuple[object, int | None], list[str]] = defaultdict(list)
    for case in cases:
        groups[case.body, case.count].append(case.name)
    kept: set[str] = set()
    for (_, count), names in groups.items():
        names.sort()
        kept.update(names if count is None else (names[index * len(names) // count] for index in range(count)))
    return [case for case in cases if case.name in kept]
