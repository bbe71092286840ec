"""`list_features` tells which periodic checks a queue needs."""

import pytest

from echomq.protocol.maintenance.calls import list_features
from tests.support.case import Case
from tests.support.jobs import J1, J2

KEYS_BY_FEATURE = {
    "lanes": [b"gactive", b"lanes", b"ring", b"glimit", b"paused"],
    "schedules": [b"schedules", b"repeat"],
    "workflows": [b"flow:outbox", b"workflows:busy", b"workflows:targets", b"workflows:due"],
}


def test_plain_jobs_need_no_checks(case: Case) -> None:
    case.given(case.seed().pending(J1).dead(J2, 1).completed(1))
    case.assert_no_change(list_features(case.keys), ())


@pytest.mark.parametrize("feature", KEYS_BY_FEATURE)
def test_any_key_of_a_feature_lists_it(case: Case, feature: str) -> None:
    for name in KEYS_BY_FEATURE[feature]:
        case.given(case.seed().string(case.keys.base + name, b"of any type"))
        case.assert_no_change(list_features(case.keys), (feature,))
