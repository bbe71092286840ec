"""A typical Django task: read an order from PostgreSQL and render a template. The tables are in shop.sql."""

import random

import django
from django.conf import settings
from django.db import close_old_connections, models
from django.template import Context, Engine

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "CONN_MAX_AGE": None}}
)
django.setup()

ORDERS = 1000
TEMPLATE = Engine().from_string("""
<h1>Receipt for {{ order.customer }}, {{ order.placed|date }}</h1>
<table>
{% for line in lines %}
<tr><td>{{ line.product|title }}</td><td>{{ line.quantity }}</td><td>{{ line.price|floatformat:2 }}</td></tr>
{% endfor %}
</table>
<p>Total: {{ total|floatformat:2 }}</p>
""")


class _ShopModel(models.Model):
    class Meta:
        abstract = True
        app_label = "shop"


class Order(_ShopModel):
    """An order with 20 lines."""

    customer = models.TextField()
    placed = models.DateTimeField()


class Line(_ShopModel):
    """One product of an order."""

    order = models.ForeignKey(Order, models.CASCADE)
    product = models.TextField()
    quantity = models.IntegerField()
    price = models.DecimalField(max_digits=8, decimal_places=2)


def run() -> str:
    """Return the receipt of a random order, which takes three queries."""
    close_old_connections()
    order = Order.objects.get(pk=random.randrange(ORDERS))
    lines = Line.objects.filter(order=order)
    total = lines.aggregate(total=models.Sum(models.F("price") * models.F("quantity")))
    return TEMPLATE.render(Context({"order": order, "lines": lines, **total}))
