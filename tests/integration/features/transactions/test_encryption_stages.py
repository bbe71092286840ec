"""The order of rows while processes with different encryption settings share a table."""

from typing import Any

from echomq import Limit, Task
from echomq.protocol import Duplicate
from echomq.testing import server_app
from tests.integration.features.transactions.shop import OpenShop, Shop
from tests.support.encryption_stages import STAGES, adjacent_stages
from tests.support.servers import RealServer


def open_stage(open_shop: OpenShop, stage: str, ran: list[int]) -> tuple[Shop, Task[..., Any]]:
    shop = open_shop(encryption_keys=STAGES[stage], shards={"default": 2})

    @shop.app.task(name="apply", limit=Limit(ordered=True, key="account"))
    def apply(account: str, number: int) -> None:
        ran.append(number)

    return shop, apply


@adjacent_stages
def test_jobs_do_not_overtake_rows_of_another_stage(
    open_shop: OpenShop, server: RealServer, earlier: str, later: str
) -> None:
    ran: list[int] = []
    (old, apply_old), (new, apply_new) = open_stage(open_shop, earlier, ran), open_stage(open_shop, later, ran)
    with old.crashing_transaction():
        apply_old.enqueue("acme", 0)
    apply_new.enqueue("acme", 1)
    with new.transaction():
        apply_new.enqueue("acme", 2)
    apply_old.enqueue("acme", 3)
    assert len(new.rows()) == 4

    new.relay()

    with server_app(server.url, new.app) as test:
        test.drain()
    assert ran == [0, 1, 2, 3]


def test_row_follows_the_rows_under_both_names(open_shop: OpenShop, server: RealServer) -> None:
    """Here, two processes that each know only one name have stored the earlier rows."""
    ran: list[int] = []
    for number, stage in enumerate(["off", "on"]):
        shop, apply = open_stage(open_shop, stage, ran)
        with shop.crashing_transaction():
            apply.enqueue("acme", number)
    shop, apply = open_stage(open_shop, "writing", ran)
    with shop.transaction():
        apply.enqueue("acme", 2)

    shop.relay()

    with server_app(server.url, shop.app) as test:
        test.drain()
    assert ran == [0, 1, 2]


def test_key_of_a_signal_is_encrypted_in_its_row(open_shop: OpenShop) -> None:
    shop = open_shop(encryption_keys=STAGES["on"])
    job = shop.ship.enqueue(1)
    with shop.crashing_transaction():
        job.signal("paid", key="Ada Lovelace")
    assert b"Ada Lovelace" not in shop.rows()[0].data

    shop.relay()

    assert isinstance(job.signal("paid", key="Ada Lovelace"), Duplicate)
