from django.test import TestCase

from echomq.contrib.django import app
from echomq.testing import memory_app
from shop.tasks import create_receipt


class OrderTests(TestCase):
    def setUp(self):
        self.echomq = self.enterContext(memory_app(app))

    def test_order_gets_a_receipt(self):
        order_id = self.client.post("/orders/", {"email": "ada@example.com"}).json()["id"]
        self.echomq.assert_enqueued_once(create_receipt, order_id)

        self.echomq.drain()

        assert self.client.get(f"/orders/{order_id}/").json() == {"receipt": "Thank you, ada@example.com"}
