"""The transitions that tell a worker which maintenance to do."""

import pytest

from echomq.protocol.maintenance.calls import find_due, lead_sweeps, list_features
from tests.support.case import Case
from tests.support.jobs import J1, J2

KEYS_BY_FEATURE = {
    "dead": [b"dead"],
    "expiries": [b"expiries"],
    "notices": [b"notices:ticks", b"notices:discards"],
    "unique": [b"unique"],
    "lanes": [b"gactive", b"lanes", b"ring", b"glimit", b"paused"],
    "schedules": [b"schedules", b"repeat"],
    "workflows": [b"flow:outbox", b"workflows:busy", b"workflows:targets", b"workflows:due"],
}


def test_plain_jobs_need_no_checks(case: Case) -> None:
    case.given(case.seed().pending(J1).completed(1))
    case.assert_no_change(list_features(case.keys), ())


@pytest.mark.parametrize("feature", KEYS_BY_FEATURE)
def test_any_key_of_a_feature_lists_it(case: Case, feature: str) -> None:
    for name in KEYS_BY_FEATURE[feature]:
        case.given(case.seed().string(case.keys.base + name, b"of any type"))
        case.assert_no_change(list_features(case.keys), (feature,))


@pytest.mark.parametrize(
    ("name", "hour", "features"),
    [(b"subscribed:ticks", 1, ()), (b"subscribed:ticks", -1, ("expiries",)), (b"other", 2, ("expiries",))],
)
def test_current_subscriptions_need_no_cleanup(case: Case, name: bytes, hour: int, features: tuple[str, ...]) -> None:
    key = case.keys.base + b"expiries"
    case.given(case.seed().member(key, b"subscribed:discards", 1).member(key, name, hour))
    case.assert_no_change(list_features(case.keys), features)


def test_find_due_reports_the_earliest_time_of_each_kind(case: Case) -> None:
    case.given(case.seed().pending(J1))
    case.assert_no_change(find_due(case.keys), {})

    case.given(case.seed().active(J1, 1, expires=-1).scheduled(J2, 0, due=1))
    assert case.body.run(find_due(case.keys)) == {"leases": 0, "delayed": pytest.approx(3_600_000, abs=60_000)}


@pytest.mark.parametrize("feature", ["schedules", "workflows"])
def test_find_due_reports_any_key_that_has_no_times_as_due(case: Case, feature: str) -> None:
    for name in KEYS_BY_FEATURE[feature]:
        case.given(case.seed().string(case.keys.base + name, b"of any type"))
        case.assert_no_change(find_due(case.keys), {feature: 0})


def test_one_worker_leads_until_it_resigns(case: Case) -> None:
    case.given(case.seed())
    terms = [("a", 600_000), ("b", 600_000), ("b", 0), ("a", 600_000), ("a", 0), ("b", 600_000), ("b", 0)]
    replies = [case.body.run(lead_sweeps(None, "group", worker, ttl_ms=ttl_ms)) for worker, ttl_ms in terms]
    assert replies == [1, 0, 0, 1, 0, 1, 0]
