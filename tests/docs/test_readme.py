"""The README's Django example does what the README says, in a real project with a real worker."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from echomq import EchoMQ
from tests.docs.pages import environment, page
from tests.support.search import find_jobs
from tests.support.servers import valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until

[EXAMPLE] = re.findall(r"^```py\n(# shop/tasks.py\n.*?)^```", page("README.md"), re.DOTALL | re.MULTILINE)
PROJECT = {
    "manage.py": """
import os
from django.core.management import execute_from_command_line
os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
execute_from_command_line()
""",
    "shop/__init__.py": "",
    "shop/settings.py": """
SECRET_KEY, INSTALLED_APPS = "test", ["shop", "echomq.contrib.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
""",
    "shop/models.py": """
from django.db import models
class Order(models.Model):
    tenant_id = models.IntegerField()
""",
    "shop/services.py": """
import time
failed = set()
def record(name, line):
    with open(name, "a") as file:
        print(line, file=file)
def charge(order, idempotency_key):
    time.sleep(0.02)  # Lanes share time, so a job has to take some.
    record("charges", order.pk)
    return f"payment-{order.pk}"
def send_receipt(order, payment_id):
    if order.pk not in failed:
        failed.add(order.pk)
        raise ConnectionError
    record("receipts", payment_id)
""",
    "shop/tasks.py": EXAMPLE,
}
# Tenant 1 has a backlog of 20 orders when tenant 2 places one. The last order is rolled back.
PLACE_ORDERS = """
from django.core.management import call_command
from django.db import transaction
from shop.tasks import place_order
call_command("migrate", run_syncdb=True)
for tenant_id in [1] * 20 + [2]:
    place_order(tenant_id)
with transaction.atomic():
    place_order(3)
    transaction.set_rollback(True)
"""


@pytest.mark.slow
def test_orders_are_sent_on_commit_share_the_worker_and_are_charged_once(tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    for name, source in (PROJECT | {"receipts": ""}).items():
        (tmp_path / name).write_text(source, encoding="utf-8")
    manage = [sys.executable, "manage.py"]

    def read(name: str) -> list[str]:
        return (tmp_path / name).read_text("utf-8").splitlines()

    with valkey_server() as server, EchoMQ(server.url) as app:
        env = environment(tmp_path / "home") | {"ECHOMQ_URL": server.url}
        subprocess.run([*manage, "shell", "-c", PLACE_ORDERS], cwd=tmp_path, env=env, timeout=120, check=True)
        assert len(find_jobs(app, "state:pending")) == 21
        # With one slot, the order of the charges is the order in which the jobs were claimed.
        with subprocess.Popen([*manage, "echomq", "worker", "--concurrency=1"], cwd=tmp_path, env=env) as worker:
            try:
                wait_until(lambda: len(read("receipts")) == 21)
                worker.terminate()
                assert worker.wait(WAIT_TIMEOUT_S) == 0
            finally:
                worker.kill()

    charges = list(map(int, read("charges")))
    assert sorted(charges) == list(range(1, 22))
    assert sorted(read("receipts")) == sorted(f"payment-{order_id}" for order_id in charges)
    assert charges.index(21) < 5
