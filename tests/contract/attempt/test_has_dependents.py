"""Checking whether anything waits for the completion of jobs."""

import pytest

from echomq.protocol.attempt.calls import has_dependents
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3


def test_plain_and_missing_jobs_have_none(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=1).active(J2, 1, expires=1, watchers=b"client"))
    case.assert_no_change(has_dependents(case.keys, [J1, J3]), False)


@pytest.mark.parametrize("field", ["watchers", "parent"])
def test_listener_or_parent_of_any_job(case: Case, field: str) -> None:
    case.given(case.seed().active(J1, 1, expires=1).active(J2, 1, expires=1).fields(case.keys.job(J2), **{field: b"x"}))
    case.assert_no_change(has_dependents(case.keys, [J1, J2]), True)


@pytest.mark.parametrize(("key", "field"), [(b"meta", "concurrency"), (b"glimit", "red")])
def test_limit_of_the_queue_or_a_lane(case: Case, key: bytes, field: str) -> None:
    case.given(case.seed().active(J1, 1, expires=1).fields(case.keys.base + key, **{field: b"5"}))
    case.assert_no_change(has_dependents(case.keys, [J1]), True)
