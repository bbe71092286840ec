"""Applies the `rate_limit` of Celery tasks."""

import math
import time
from fractions import Fraction
from functools import cache
from typing import Final

from echomq import Context, EchoMQ, Rate
from echomq.contrib.celery import internals

__all__ = ["wait_for_turn"]

_MAX_SLEEP_S: Final = 0.02
_MAX_SLEEP_AFTER_SNOOZE_S: Final = 0.6  # A busy worker promotes due jobs in batches, twice per second.


def wait_for_turn(app: EchoMQ, ctx: Context, bucket: str, limit: str | float) -> None:
    """Return when a job may start, or snooze it so that other tasks can use its slot.

    One bucket spaces out the starts. A second one hands out the times at which waiting jobs return, one per token, so
    that they do not all compete for each token.
    """
    if (rate := _to_rate(limit)) is None:
        return
    shared, max_wait = app.shared(), _MAX_SLEEP_AFTER_SNOOZE_S if ctx.attempt > 1 else _MAX_SLEEP_S
    max_wait = math.floor(min(max_wait, (ctx.timeout or math.inf) / 10) * 1000) / 1000
    if (wait := shared.reserve_token(f"celery.start.{bucket}", rate, max_wait=max_wait)) > max_wait:
        turn = shared.reserve_token(f"celery.turn.{bucket}", rate)
        ctx.snooze(turn + rate.period_ms / rate.count / 1000 if turn else wait)
    time.sleep(wait)


@cache
def _to_rate(limit: str | float) -> Rate | None:
    per_second = Fraction(internals.parse_rate(limit)).limit_denominator(30 * 86_400)
    return Rate(per_second.numerator, per_second.denominator) if per_second else None
