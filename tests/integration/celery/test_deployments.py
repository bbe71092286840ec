"""Celery's settings for Sentinel, Cluster and TLS, from the producer to the worker."""

import ssl
from pathlib import Path
from typing import Any

import pytest

from tests.support.celery import celery_project
from tests.support.servers import RealServer
from tests.support.subprocesses import wait_until
from tests.support.tls import make_certificates, tls_proxy
from tests.support.topologies import cluster_deployment, sentinel_deployment

pytestmark = pytest.mark.slow


def assert_runs_a_task(results: RealServer, *brokers: RealServer, **settings: Any) -> None:
    for broker in brokers:
        broker.is_exclusive = True  # See `celery_project`.
    with (
        celery_project(results, events_url=results.url, worker_pool="threads", **settings) as project,
        project.worker() as worker,
    ):
        assert project.call("shop.add", 2, 3) == 5
        wait_until(lambda: project.celery.control.ping(limit=1))
        assert worker.stop() == 0


def test_sentinel(server: RealServer) -> None:
    with sentinel_deployment(replicas=0) as deployment:
        url = ";".join(f"sentinel://127.0.0.1:{node.port}" for node in deployment.sentinels)
        assert_runs_a_task(
            server, *deployment.servers, broker_url=url, broker_transport_options={"master_name": deployment.service}
        )


def test_cluster(server: RealServer) -> None:
    with cluster_deployment(primaries=3, replicas=0) as deployment:
        assert_runs_a_task(
            server,
            *deployment.servers,
            broker_url=";".join(f"cluster://127.0.0.1:{node.port}" for node in deployment.servers),
        )


def test_tls(server: RealServer, tmp_path: Path) -> None:
    certificates = make_certificates(tmp_path)
    with tls_proxy(server.unix_path, certificates) as port:
        options = {"ssl_cert_reqs": ssl.CERT_REQUIRED, "ssl_ca_certs": str(certificates.ca)}
        assert_runs_a_task(server, broker_url=f"redis://localhost:{port}", broker_use_ssl=options)
