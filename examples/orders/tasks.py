"""Fulfil an order in durable steps: reserve, charge, wait for an approval, sleep, ship."""

import os
from dataclasses import dataclass
from datetime import timedelta

from echomq import Context, EchoMQ
from services import call

COOLING_OFF_S = float(os.environ.get("COOLING_OFF_S", "20"))

app = EchoMQ()


@dataclass
class Review:
    by: str


@app.task(name="fulfil")
def fulfil(ctx: Context, order_id: int) -> str:
    reservation = ctx.step("reserve", call, "reserve", order_id, ctx.idempotency_key("reserve"))
    payment = ctx.step("charge", call, "charge", order_id, ctx.idempotency_key("charge"))

    review = ctx.wait_for_signal("review", ["approved", "rejected"], timeout=timedelta(days=2), value_type=Review)
    if review is None or review.name == "rejected":
        ctx.step("refund", call, "refund", payment, ctx.idempotency_key("refund"))
        ctx.step("release", call, "release", reservation, ctx.idempotency_key("release"))
        return "refunded"

    ctx.sleep("cooling off", COOLING_OFF_S)
    parcel = ctx.step("ship", call, "ship", reservation, ctx.idempotency_key("ship"))
    return f"{parcel}, approved by {review.value.by}"
