"""The project in `examples/django_shop`."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from echomq import EchoMQ
from tests.integration.django.harness import EXAMPLES, Project, kill_tree, wait_until
from tests.support.postgres import Postgres
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(tmp_path: Path, valkey: RealServer) -> Project:
    return Project.copy(EXAMPLES / "django_shop", tmp_path, valkey.url)


def test_own_tests_pass(shop: Project) -> None:
    assert "Ran 1 test" in shop.manage("test")


def replace(path: Path, old: str, new: str) -> None:
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


@pytest.mark.postgres
def test_no_job_is_lost_or_dead_after_outages_and_a_deploy(
    shop: Project, postgres: Postgres, valkey: RealServer
) -> None:
    shop.environ |= postgres.environ
    shop.manage("migrate")
    shop.manage("makemigrations", "--check")

    def receipts(condition: str = "true") -> int:
        return int(postgres.query(f"SELECT count(*) FROM shop_receipt WHERE {condition}")[0][0])

    @contextlib.contextmanager
    def jobs_in_flight() -> Iterator[None]:
        """Place 250 orders and hold their first jobs in the middle of a write."""
        with contextlib.closing(postgres.connect()) as connection:
            connection.execute("BEGIN; LOCK shop_receipt IN EXCLUSIVE MODE")
            shop.manage("place_orders", "250")
            wait_until(lambda: len(postgres.query("SELECT 1 FROM pg_locks WHERE NOT granted")) >= 5)
            yield

    with EchoMQ(valkey.url) as app:

        def count(*names: str) -> int:
            counts = app.jobs("default").counts()
            return sum(counts[name] for name in names)

        with shop.worker() as worker:
            with jobs_in_flight():
                postgres.stop()
            wait_until(lambda: count("schedule") >= 50)  # Some jobs also fail to connect.
            postgres.start()
            wait_until(lambda: receipts() == 250)

            with jobs_in_flight():
                valkey.stop()
            wait_until(lambda: receipts() > 250)  # These jobs cannot be acknowledged yet.
            valkey.start()
            wait_until(lambda: receipts() == 500)

            with jobs_in_flight():
                kill_tree(worker)

        with contextlib.ExitStack() as new_release:
            with shop.worker():
                wait_until(lambda: receipts() > 500)
                # The web servers are deployed first, so this worker gets jobs with a parameter that it does not know.
                replace(shop.path / "shop/tasks.py", "order_id: int", "order_id: int, thanks: str = 'Thank you'")
                replace(shop.path / "shop/tasks.py", 'f"Thank you,', 'f"{thanks},')
                replace(shop.path / "shop/orders.py", "(order.pk)", "(order.pk, thanks='Merci')")
                shop.manage("place_orders", "250")
                wait_until(lambda: count("pending") == 0)
                assert receipts("text LIKE 'Merci%'") == 0
                new_release.enter_context(shop.worker())

            wait_until(lambda: count("pending", "active", "schedule") == 0)

        assert count("dead") == 0
    assert (receipts(), receipts("text LIKE 'Merci%'")) == (1000, 250)
