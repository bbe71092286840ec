"""Fulfil an order in durable steps: reserve, charge, wait for an approval, sleep, and ship or refund."""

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
    def step(action: str, subject: int | str) -> str:
        return ctx.step(action, call, action, subject, ctx.idempotency_key(action))

    reservation, payment, parcel = step("reserve", order_id), None, None
    try:
        payment = step("charge", order_id)
        review = ctx.wait_for_signal("review", ["approved", "rejected"], timeout=timedelta(days=2), value_type=Review)
        if review is None or review.name == "rejected":
            return "refunded"
        ctx.sleep("cooling off", COOLING_OFF_S)
        parcel = step("ship", reservation)
        return f"{parcel}, approved by {review.value.by}"
    finally:
        # The order was rejected or cancelled, or a step has no attempts left. A wait or a retry runs no step here.
        if parcel is None:
            if payment is not None:
                step("refund", payment)
            step("release", reservation)
