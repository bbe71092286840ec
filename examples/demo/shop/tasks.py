"""The tasks of an imaginary platform for online shops.

The tasks sleep instead of working, so the demo needs little CPU. Some fail at random and succeed when retried. Others
get input that they cannot handle and end up dead. Only the demo's workers import this module.
"""

import asyncio
import random
import smtplib
import time
from decimal import Decimal
from typing import Final

from echomq import Backoff, Context, EchoMQ
from echomq.workflows import NodeFailure

app: Final = EchoMQ(retention={"*": {"failed": 3600}})

_TAX_RATES: Final = {"US": "0.07", "DE": "0.19", "GB": "0.20", "JP": "0.10"}

_rng: Final = random.SystemRandom()


class GatewayError(Exception):
    """The payment provider did not process a request."""


def _duration(median_s: float) -> float:
    return median_s * _rng.lognormvariate(0, 0.5)


def _chance(probability: float) -> bool:
    return _rng.random() < probability


def _request(host: str, *, median_s: float, failure_rate: float) -> None:
    time.sleep(_duration(median_s))
    if _chance(failure_rate):
        raise ConnectionResetError(f"{host} closed the connection without a response")


def _add_tax(amount: str, country: str) -> Decimal:
    return round(Decimal(amount) * (1 + Decimal(_TAX_RATES[country])), 2)


@app.task(name="orders.charge_card", queue="orders", max_attempts=3, timeout=30, result_ttl=600)
def charge_card(ctx: Context, order_id: int, amount: str, country: str, card_token: str) -> dict[str, str]:
    """Charge an order. Fails for a country without a tax rate."""
    total = _add_tax(amount, country)
    ctx.log(f"Charging {total} for order {order_id}")
    try:
        _request("payments.example.com", median_s=0.25, failure_rate=0.06)
    except ConnectionError as error:
        raise GatewayError(f"could not charge order {order_id}") from error
    return {"charge": f"ch_{order_id:x}", "total": str(total)}


@app.task(name="orders.reserve_stock", queue="orders")
def reserve_stock(order_id: int, skus: list[str]) -> int:
    """Reserve the items of an order."""
    time.sleep(_duration(0.03))
    return len(skus)


@app.every(30, overlaps=False)
@app.task(name="orders.release_expired_carts", queue="orders")
def release_expired_carts() -> int:
    """Return the items of abandoned carts to the stock."""
    time.sleep(_duration(0.4))
    return _rng.randrange(40)


@app.task(name="returns.refund", queue="returns")
def refund(ctx: Context, order_id: int) -> str:
    """Refund an order once its parcel is back, unless the shop objects. The job holds no worker while it waits."""
    ctx.sleep("parcel in transit", 90)
    if ctx.wait_for_signal("objection", timeout=180) is not None:
        return "rejected"
    ctx.step("pay", _request, "payments.example.com", median_s=0.25, failure_rate=0.06)
    return "refunded"


@app.task(name="emails.send_receipt", queue="emails", max_attempts=2)
def send_receipt(order_id: int, to: str) -> None:
    """Send an email. Fails for an address that does not exist."""
    _request("smtp.example.com", median_s=0.12, failure_rate=0.01)
    if not to.endswith("@example.com"):
        raise smtplib.SMTPException(f"the mail server rejected {to}: no such mailbox")


@app.task(name="emails.request_review", queue="emails")
def request_review(order_id: int, to: str) -> None:
    """Send an email some time after an order."""
    _request("smtp.example.com", median_s=0.12, failure_rate=0.01)


@app.task(name="webhooks.deliver", queue="webhooks", max_attempts=4, backoff=Backoff(initial=4))
async def deliver(ctx: Context, event: str, body: dict[str, int]) -> int:
    """Call a tenant's webhook. One tenant's endpoint is down most of the time."""
    await asyncio.sleep(_duration(0.3))
    if _chance(0.7 if ctx.lane == "lumen" else 0.02):
        raise TimeoutError(f"https://{ctx.lane}.example.com/hooks did not respond")
    return 200


@app.task(name="media.resize_image", queue="media", result_ttl=600)
def resize_image(path: str, widths: list[int]) -> list[str]:
    """Create the thumbnails of a product photo."""
    time.sleep(_duration(0.6))
    return [path.replace(".jpg", f"-{width}.webp") for width in widths]


@app.task(name="media.import_catalog", queue="media", max_attempts=1, result_ttl=600)
def import_catalog(ctx: Context, filename: str, rows: int) -> dict[str, int]:
    """Import products, reporting progress. Fails halfway through a file that is not UTF-8."""
    ctx.log(f"Reading {filename}")
    for done in range(100, rows + 1, 100):
        time.sleep(_duration(0.8))
        if ctx.cancelled:
            break
        row = "Café crème,4.50".encode("latin-1" if "legacy" in filename and done > rows / 2 else "utf-8")
        ctx.log(f"Imported rows up to {done:,}, ending with {row.decode()!r}")
        ctx.progress(done / rows, f"{done:,} of {rows:,} products")
    return {"imported": rows}


@app.task(name="media.publish_listing", queue="media")
def publish_listing(images: list[list[str]], imported: dict[str, int]) -> int:
    """Publish a catalog once it has been imported and its photos have been resized."""
    time.sleep(_duration(0.5))
    return imported["imported"]


@app.task(name="emails.report_failure", queue="emails")
def report_failure(failure: NodeFailure) -> None:
    """Tell a tenant that their catalog could not be published."""
    time.sleep(_duration(0.12))


@app.task(name="media.launch_catalog", queue="media")
def launch_catalog(ctx: Context, filename: str, rows: int) -> None:
    """Start a workflow that imports a catalog and resizes its photos in parallel, and then publishes it."""
    imported = import_catalog.node(filename, rows)
    photos = [resize_image.node(f"{ctx.lane}/catalog/{n}.jpg", [320, 1280]) for n in range(12)]
    published = publish_listing.node(photos, imported)
    published.on_error(report_failure.node()).enqueue(name=f"Launch {filename} for {ctx.lane}")


@app.cron("*/5 * * * *", name="recent-sales", args=("last-5-minutes",))
@app.cron("30 2 * * *", tz="Europe/Berlin", name="daily-sales", args=("yesterday",))
@app.cron("0 8 * * MON", tz="America/New_York", name="weekly-sales", args=("last-week",))
@app.task(name="reports.build_sales_report", queue="reports", result_ttl=600)
async def build_sales_report(ctx: Context, period: str) -> str:
    """Build a report in several long steps."""
    steps = ("Loading orders", "Loading refunds", "Converting currencies", "Grouping by product", "Writing the PDF")
    for index, step in enumerate(steps):
        await ctx.aprogress(index / len(steps), step)
        await ctx.alog(step)
        await asyncio.sleep(_duration(7))
    return f"reports/{ctx.lane or 'all'}/{period}.pdf"
