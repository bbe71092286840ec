"""Fulfil an order in durable steps: reserve, charge, wait for an approval, sleep, and ship or refund."""

import os
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

from echomq import Context, EchoMQ, Fail
from services import call

COOLING_OFF_S = float(os.environ.get("COOLING_OFF_S", "20"))

app = EchoMQ()


@dataclass
class Review:
    by: str


@app.task(name="fulfil")
def fulfil(ctx: Context, order_id: int) -> str:
    def request(action: str, subject: int | str) -> str:
        return call(action, subject, ctx.idempotency_key(action))

    reservation = ctx.options(undo=partial(request, "release")).step("reserve", request, "reserve", order_id)
    ctx.options(undo=partial(request, "refund")).step("charge", request, "charge", order_id)
    review = ctx.wait_for_signal("review", ["approved", "rejected"], timeout=timedelta(days=2), value_type=Review)
    if review is None or review.name == "rejected":
        raise Fail("The order was not approved")
    ctx.sleep("cooling off", COOLING_OFF_S)
    parcel = ctx.options(irreversible=True).step("ship", request, "ship", reservation)
    return f"{parcel}, approved by {review.value.by}"
