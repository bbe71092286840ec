"""Celery on a broker that can evict jobs."""

import pytest

from echomq._utils.errors import EvictionPolicyError
from tests.support.celery import celery_project
from tests.support.servers import valkey_server


@pytest.mark.slow
def test_producer_needs_to_accept_eviction_and_the_worker_does_not() -> None:
    with valkey_server("--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru", tcp=True) as server:
        url = server.tcp_url.replace("valkey://", "redis://")
        with celery_project(server, broker_url=url) as project, pytest.raises(EvictionPolicyError):
            project.celery.send_task("shop.flaky", (1,))
        with (
            celery_project(server, broker_url=f"{url}?accept_eviction=true") as project,
            project.worker(broker_url=url),
        ):
            assert project.call("shop.flaky", 1) == 1  # The retry is sent by a process of the pool.
        with celery_project(server, broker_url=f"{url}?accept_eviction=true") as project, project.worker():
            assert project.call("shop.flaky", 1) == 1
