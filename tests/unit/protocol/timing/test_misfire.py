"""Which ticks are fired, which are dropped, and when a schedule is due next."""

from datetime import UTC, datetime
from itertools import takewhile

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from echomq.errors import InvalidOptionError
from echomq.protocol.timing import Cron, Every, FiringPlan, MisfireMode, MisfirePolicy, plan_firing
from echomq.protocol.timing.misfire import MAX_COUNTED_TICKS

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
policies = st.one_of(
    st.builds(MisfirePolicy.skip, grace_ms=st.integers(0, 3 * HOUR)),
    st.just(MisfirePolicy.once()),
    st.builds(MisfirePolicy.all, most=st.integers(1, 30)),
)


def at(words: str) -> int:
    return int(datetime.strptime(words, "%Y-%m-%d %H:%M:%S").replace(tzinfo=UTC).timestamp() * 1000)


def test_case_61_a_daily_job_that_came_due_during_a_restart_runs_once() -> None:
    daily = Cron("0 16 * * *")
    due, now = at("2026-06-01 16:00:00"), at("2026-06-01 16:00:16")
    for missed in (MisfirePolicy(), MisfirePolicy.skip(), MisfirePolicy.all()):
        assert plan_firing(daily, missed, due_ms=due, now_ms=now) == FiringPlan((due,), 0, due + DAY)
    assert plan_firing(daily, MisfirePolicy.skip(grace_ms=15_000), due_ms=due, now_ms=now) == FiringPlan(
        (), 1, due + DAY
    )


@pytest.mark.parametrize("timing", [Cron("0 * * * *"), Every(HOUR)])
def test_of_three_days_without_a_worker_each_policy_makes_its_own(timing: Cron | Every) -> None:
    due, now = at("2026-06-01 16:00:00"), at("2026-06-04 16:30:00")
    last = at("2026-06-04 16:00:00")
    after = last + HOUR
    assert plan_firing(timing, MisfirePolicy.once(), due_ms=due, now_ms=now) == FiringPlan((last,), 72, after)
    assert plan_firing(timing, MisfirePolicy.skip(), due_ms=due, now_ms=now) == FiringPlan((), 73, after)
    assert plan_firing(timing, MisfirePolicy.skip(grace_ms=30 * MINUTE), due_ms=due, now_ms=now) == FiringPlan(
        (last,), 72, after
    )
    assert plan_firing(timing, MisfirePolicy.all(max_catch_up=2), due_ms=due, now_ms=now) == FiringPlan(
        (last - HOUR, last), 71, after
    )
    assert len(plan_firing(timing, MisfirePolicy.all(), due_ms=due, now_ms=now).ticks) == 73


def test_a_tick_is_due_at_its_own_instant() -> None:
    assert plan_firing(Every(5), MisfirePolicy(), due_ms=100, now_ms=100) == FiringPlan((100,), 0, 105)
    assert plan_firing(Every(5), MisfirePolicy(), due_ms=100, now_ms=104) == FiringPlan((100,), 0, 105)
    assert plan_firing(Every(5), MisfirePolicy(), due_ms=100, now_ms=105) == FiringPlan((105,), 1, 110)


@given(
    timing=st.one_of(
        st.integers(1, DAY).map(Every),
        st.sampled_from([Cron("*/7 * * * *", "Europe/Berlin"), Cron("30 2 * * *", "America/New_York")]),
    ),
    missed=policies,
    due=st.integers(at("2026-03-01 00:00:00"), at("2026-04-01 00:00:00")),
    late=st.one_of(st.integers(0, 2 * HOUR), st.integers(0, 20 * DAY)),
)
@settings(max_examples=200)
def test_each_due_tick_is_fired_or_dropped_and_no_other(
    timing: Cron | Every, missed: MisfirePolicy, due: int, late: int
) -> None:
    if isinstance(timing, Every):
        timing = Every(timing.period_ms, due)
    now = due + late if isinstance(timing, Cron) else due + min(late, 500 * timing.period_ms)
    made = plan_firing(timing, missed, due_ms=due, now_ms=now)
    ticks = [due, *takewhile(lambda tick: tick <= now, timing.runs_after(due))]
    if len(ticks) <= MAX_COUNTED_TICKS:
        assert made.dropped == len(ticks) - len(made.ticks)
    else:
        assert 0 < made.dropped <= len(ticks) - len(made.ticks)
    assert made.next_ms == next(timing.runs_after(now))
    match missed.mode:
        case MisfireMode.ONCE:
            assert made.ticks == (ticks[-1],)
        case MisfireMode.SKIP:
            assert made.ticks == ((ticks[-1],) if now - ticks[-1] <= missed.grace_ms else ())
        case MisfireMode.ALL:
            assert made.ticks == tuple(ticks[-missed.max_catch_up :])


def test_a_text_of_each_minute_that_was_away_for_years_is_judged_without_counting_them_all() -> None:
    due, now = at("2016-01-01 00:00:00"), at("2026-01-01 00:00:30")
    made = plan_firing(Cron("* * * * *"), MisfirePolicy.all(max_catch_up=3), due_ms=due, now_ms=now)
    last = at("2026-01-01 00:00:00")
    assert made == FiringPlan((last - 2 * MINUTE, last - MINUTE, last), MAX_COUNTED_TICKS - 2, last + MINUTE)


def test_a_tick_that_newer_rules_of_the_zone_do_not_know_is_fired_all_the_same() -> None:
    due = at("2026-06-01 16:05:00")
    assert plan_firing(Cron("0 * * * *"), MisfirePolicy(), due_ms=due, now_ms=due + 1) == FiringPlan(
        (due,), 0, at("2026-06-01 17:00:00")
    )


@pytest.mark.parametrize(
    "numbers", [{"grace_ms": -1}, {"grace_ms": 1.5}, {"most": 0}, {"most": 1001}, {"word": "often"}, {"most": True}]
)
def test_a_policy_checks_itself(numbers: dict[str, int]) -> None:
    with pytest.raises(InvalidOptionError):
        MisfirePolicy(**numbers)  # type: ignore[arg-type]  # what is tested


def test_a_policy_is_taken_by_its_word() -> None:
    assert MisfirePolicy("all") == MisfirePolicy.all()  # type: ignore[arg-type]  # as read from a record
