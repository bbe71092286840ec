"""The checker of the network scenarios accepts only work that resumes in time and then continues."""

from collections.abc import Iterable

import pytest

from tests.chaos.network.checker import Fault, Gap, Outcome, check

_FAULT = Fault(at=10, announced_at=15)
_END = 50


def _claims(times: Iterable[int], error: str | None = None) -> list[Outcome]:
    return [Outcome("claims", error, at, at) for at in times]


def test_gap_ignores_successes_on_the_old_primary() -> None:
    report = check(_claims([*range(15), *range(18, _END)]), ["claims"], _FAULT, _END)
    assert (report.gaps, report.violations) == ({"claims": Gap(resumed_s=3, longest_s=9)}, {})


@pytest.mark.parametrize(
    "outcomes",
    [
        pytest.param(_claims(range(15)), id="never"),
        pytest.param(_claims(range(36, _END)), id="late"),
        pytest.param(_claims(range(16, 30)), id="stops"),
        pytest.param(_claims([*range(16, 30), *range(40, _END)]), id="pauses"),
        pytest.param(_claims(range(16, 40)) + _claims([40], "error") + _claims(range(41, _END)), id="fails-again"),
    ],
)
def test_work_must_resume_in_time_and_continue(outcomes: list[Outcome]) -> None:
    assert check(outcomes, ["claims"], _FAULT, _END).violations.keys() == {"claims"}


@pytest.mark.parametrize(("error", "duration_s", "fails"), [(None, 1, False), (None, 6, True), ("error", 1, True)])
def test_first_call_must_succeed_promptly(error: str | None, duration_s: int, *, fails: bool) -> None:
    outcome = Outcome("idle sync cancel", error, began_at=35, at=35 + duration_s)
    assert bool(check([outcome], [outcome.work], _FAULT, _END).violations) == fails
