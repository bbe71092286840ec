"""Misfire policies: which overdue ticks are fired or dropped, and the next run."""

from datetime import UTC, datetime
from itertools import takewhile

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from echomq.errors import InvalidOptionError
from echomq.protocol.timing.misfire import MAX_COUNTED_TICKS, FiringPlan, MisfireMode, MisfirePolicy, plan_firing
from echomq.protocol.timing.triggers import Cron, Every

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
policies = st.one_of(
    st.builds(MisfirePolicy.skip, grace=st.floats(0, 3 * 3600)),
    st.just(MisfirePolicy.once()),
    st.builds(MisfirePolicy.all, max_catch_up=st.integers(1, 30)),
)


def unix_ms(value: str) -> int:
    return int(datetime.strptime(value, "%Y-%m-%d %H:%M:%S").replace(tzinfo=UTC).timestamp() * 1000)


def test_tick_missed_during_restart_fires_once() -> None:
    daily = Cron("0 16 * * *")
    due, now = unix_ms("2026-06-01 16:00:00"), unix_ms("2026-06-01 16:00:16")
    for policy in (MisfirePolicy(), MisfirePolicy.skip(), MisfirePolicy.all()):
        assert plan_firing(daily, policy, due_ms=due, now_ms=now) == FiringPlan((due,), 0, due + DAY)
    assert plan_firing(daily, MisfirePolicy.skip(grace=15), due_ms=due, now_ms=now) == FiringPlan((), 1, due + DAY)


@pytest.mark.parametrize("trigger", [Cron("0 * * * *"), Every.from_ms(HOUR)])
def test_policies_after_a_three_day_outage(trigger: Cron | Every) -> None:
    due, now = unix_ms("2026-06-01 16:00:00"), unix_ms("2026-06-04 16:30:00")
    last = unix_ms("2026-06-04 16:00:00")
    after = last + HOUR
    assert plan_firing(trigger, MisfirePolicy.once(), due_ms=due, now_ms=now) == FiringPlan((last,), 72, after)
    assert plan_firing(trigger, MisfirePolicy.skip(), due_ms=due, now_ms=now) == FiringPlan((), 73, after)
    assert plan_firing(trigger, MisfirePolicy.skip(grace=1800), due_ms=due, now_ms=now) == FiringPlan(
        (last,), 72, after
    )
    assert plan_firing(trigger, MisfirePolicy.all(max_catch_up=2), due_ms=due, now_ms=now) == FiringPlan(
        (last - HOUR, last), 71, after
    )
    assert len(plan_firing(trigger, MisfirePolicy.all(), due_ms=due, now_ms=now).ticks) == 73


def test_tick_is_due_at_its_exact_time() -> None:
    assert plan_firing(Every.from_ms(5), MisfirePolicy(), due_ms=100, now_ms=100) == FiringPlan((100,), 0, 105)
    assert plan_firing(Every.from_ms(5), MisfirePolicy(), due_ms=100, now_ms=104) == FiringPlan((100,), 0, 105)
    assert plan_firing(Every.from_ms(5), MisfirePolicy(), due_ms=100, now_ms=105) == FiringPlan((105,), 1, 110)


@pytest.mark.slow
@given(
    trigger=st.one_of(
        st.integers(1, DAY).map(Every.from_ms),
        st.sampled_from([Cron("*/7 * * * *", "Europe/Berlin"), Cron("30 2 * * *", "America/New_York")]),
    ),
    policy=policies,
    due=st.integers(unix_ms("2026-03-01 00:00:00"), unix_ms("2026-04-01 00:00:00")),
    late=st.one_of(st.integers(0, 2 * HOUR), st.integers(0, 20 * DAY)),
)
@settings(max_examples=200)
def test_every_due_tick_is_fired_or_dropped(trigger: Cron | Every, policy: MisfirePolicy, due: int, late: int) -> None:
    if isinstance(trigger, Every):
        trigger = Every.from_ms(trigger.period_ms, due)
    now = due + late if isinstance(trigger, Cron) else due + min(late, 500 * trigger.period_ms)
    plan = plan_firing(trigger, policy, due_ms=due, now_ms=now)
    ticks = [due, *takewhile(lambda tick: tick <= now, trigger.runs_after(due))]
    if len(ticks) <= MAX_COUNTED_TICKS:
        assert plan.dropped == len(ticks) - len(plan.ticks)
    else:
        assert 0 < plan.dropped <= len(ticks) - len(plan.ticks)
    assert plan.next_ms == next(trigger.runs_after(now))
    match policy.mode:
        case MisfireMode.ONCE:
            assert plan.ticks == (ticks[-1],)
        case MisfireMode.SKIP:
            assert plan.ticks == ((ticks[-1],) if now - ticks[-1] <= policy.grace_ms else ())
        case MisfireMode.ALL:
            assert plan.ticks == tuple(ticks[-policy.max_catch_up :])


def test_dropped_count_is_capped_after_a_long_outage() -> None:
    due, now = unix_ms("2016-01-01 00:00:00"), unix_ms("2026-01-01 00:00:30")
    plan = plan_firing(Cron("* * * * *"), MisfirePolicy.all(max_catch_up=3), due_ms=due, now_ms=now)
    last = unix_ms("2026-01-01 00:00:00")
    assert plan == FiringPlan((last - 2 * MINUTE, last - MINUTE, last), MAX_COUNTED_TICKS - 2, last + MINUTE)


def test_fires_stored_tick_that_no_longer_matches_the_trigger() -> None:
    due = unix_ms("2026-06-01 16:05:00")
    assert plan_firing(Cron("0 * * * *"), MisfirePolicy(), due_ms=due, now_ms=due + 1) == FiringPlan(
        (due,), 0, unix_ms("2026-06-01 17:00:00")
    )


@pytest.mark.parametrize(
    "options",
    [
        {"grace_ms": -1},
        {"grace_ms": 1.5},
        {"max_catch_up": 0},
        {"max_catch_up": 1001},
        {"mode": "often"},
        {"max_catch_up": True},
    ],
)
def test_policy_rejects_invalid_values(options: dict[str, int]) -> None:
    with pytest.raises(InvalidOptionError):
        MisfirePolicy(**options)  # type: ignore[arg-type]  # deliberately invalid


def test_policy_accepts_mode_as_string() -> None:
    assert MisfirePolicy("all") == MisfirePolicy.all()  # type: ignore[arg-type]  # as read from a record
