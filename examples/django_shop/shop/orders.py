from django.db import transaction

from shop.models import Order
from shop.tasks import create_receipt


@transaction.atomic
def place_order(email: str) -> Order:
    order = Order.objects.create(email=email)
    create_receipt.enqueue(order.pk)  # Sent when the transaction commits.
    return order
