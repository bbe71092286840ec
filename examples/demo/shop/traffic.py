"""The jobs that the simulated shop enqueues for the tasks in `tasks.py`."""

import itertools
import math
import random
import time
from typing import Any, Final

from echomq import EchoMQ

_TENANTS: Final = (
    *("megamart", "blue-harbor", "cedar-and-co", "daily-grind", "evergreen", "fox-books", "golden-hour", "hilltop"),
    *("indigo-home", "juniper", "kite-shop", "lumen", "maple-toys", "north-star", "oak-street", "paper-moon"),
)
_TENANT_SHARES: Final = tuple(1 / rank for rank in range(1, len(_TENANTS) + 1))
_CUSTOMERS: Final = ("ana", "ben", "chloe", "dev", "emma", "farid", "grace", "hiro", "ines", "jonas")
_ORDERS_PER_S: Final = 3
_BURST_INTERVAL_S: Final = 60
_LARGEST_BURST: Final = 110


def _load_at(unix_s: float) -> float:
    """Return the rate of orders relative to the average, which rises and falls over seconds and minutes."""
    return 1 + sum(height * math.sin(unix_s / period) for height, period in ((0.35, 330), (0.2, 55), (0.25, 7)))


class Traffic:
    """Enqueues the shop's jobs. Not thread-safe."""

    def __init__(self, app: EchoMQ) -> None:
        self._app = app
        self._rng = random.Random()  # noqa: S311 - not used for security
        self._ids = itertools.count(48_210)

    def start(self) -> None:
        """Configure the queues and enqueue one of each rare kind of job, so that no page starts out empty."""
        lanes = self._app.lanes("webhooks")
        lanes.set_limits("megamart", concurrency=2)
        lanes.pause("oak-street")
        lanes.set_weight("blue-harbor", 3)
        self._app.jobs("webhooks").set_limits(concurrency=4)
        self._app.jobs("reports").set_limits(concurrency=2)
        for _ in range(3):
            self._order(country="BR")
        for _ in range(5):
            self._order(domain="exmaple.com")
        self._enqueue("media.launch_catalog", "fox-books", filename="legacy-products.csv", rows=300)
        self._enqueue("media.launch_catalog", "evergreen", filename="spring-catalog.csv", rows=6000)
        for tenant in _TENANTS[:4]:
            self._enqueue("reports.build_sales_report", tenant, period="last-month")

    def tick(self, second: int) -> None:
        """Enqueue the jobs of one second, counted from the start."""
        rng = self._rng
        for _ in range(int(_ORDERS_PER_S * _load_at(time.time()) + rng.random())):
            self._order(
                country="BR" if rng.random() < 0.002 else rng.choice(("US", "US", "DE", "GB", "JP")),
                domain="exmaple.com" if rng.random() < 0.003 else "example.com",
            )
        if rng.random() < 0.15:
            tenant = self._tenant()
            for _ in range(rng.randint(3, 12)):
                path = f"{tenant}/products/{next(self._ids)}.jpg"
                self._enqueue("media.resize_image", tenant, path=path, widths=[320, 1280])
        if second % 8 == 0:
            self._enqueue("returns.refund", None, order_id=next(self._ids))
        if second % 45 == 30:
            name = "legacy-products.csv" if rng.random() < 0.15 else "products.csv"
            self._enqueue("media.launch_catalog", self._tenant(), filename=name, rows=rng.randint(30, 70) * 100)
        if second % 30 == 29:
            self._enqueue("reports.build_sales_report", self._tenant(), period="last-month")
        if second % _BURST_INTERVAL_S == 0:  # Builds up a backlog, from which the small tenants emerge first.
            deliver = self._app.task_by_name("webhooks.deliver", queue="webhooks")
            for tenant, share in zip(_TENANTS, _TENANT_SHARES, strict=True):
                products = range(round(_LARGEST_BURST * share * _load_at(time.time())))
                deliver.options(lane=tenant).enqueue_many(("price.updated", {"product_id": n}) for n in products)

    def _order(self, *, country: str = "US", domain: str = "example.com") -> None:
        rng, order_id, tenant = self._rng, next(self._ids), self._tenant()
        to = f"{rng.choice(_CUSTOMERS)}@{domain}"
        amount, card = f"{rng.uniform(8, 240):.2f}", f"tok_{rng.randbytes(6).hex()}"
        skus = [f"SKU-{rng.randrange(1000, 9999)}" for _ in range(rng.randint(1, 4))]
        self._enqueue("orders.charge_card", None, order_id=order_id, amount=amount, country=country, card_token=card)
        self._enqueue("orders.reserve_stock", None, order_id=order_id, skus=skus)
        self._enqueue("emails.send_receipt", tenant, order_id=order_id, to=to)
        self._enqueue("webhooks.deliver", tenant, event="order.paid", body={"order_id": order_id})
        if rng.random() < 0.2:
            self._enqueue("emails.request_review", tenant, order_id=order_id, to=to, delay=rng.uniform(60, 600))

    def _tenant(self) -> str:
        return self._rng.choices(_TENANTS, _TENANT_SHARES)[0]

    def _enqueue(self, name: str, lane: str | None, *, delay: float | None = None, **kwargs: Any) -> None:
        # A task that is only known by name has no signature, so only keywords give a search the arguments' names.
        task = self._app.task_by_name(name, queue=name.partition(".")[0])
        task.options(lane=lane, delay=delay).enqueue(**kwargs)
