"""The entry point of the supervisor process when `echomq worker` is run with `--metrics-port`.

The supervisor manages the worker processes and collects their metrics. This module gives it a function that renders
those metrics for Prometheus. The supervisor starts in a fresh interpreter to free the memory of the command line
libraries, so this module must not import them.
"""

import os
from pathlib import Path

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import Metric
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.registry import Collector

from echomq.observability.prometheus import worker_families
from echomq.supervisor.launcher import Launcher
from echomq.supervisor.log_config import LOG
from echomq.supervisor.main import main as supervise
from echomq.supervisor.metrics_report import MetricsReport


def main(launcher: Launcher, config_json: str) -> int:
    """Run the supervisor and return its exit code."""
    return supervise(launcher, config_json, render_metrics=_render)


def _render(report: MetricsReport) -> bytes:
    registry = CollectorRegistry()
    registry.register(_StaticCollector([*worker_families(report), *_read_application_metrics()]))
    return generate_latest(registry)


def _read_application_metrics() -> list[Metric]:
    """Read the files that tasks write if the application uses the multiprocess mode of prometheus-client."""
    directory = os.environ.get("PROMETHEUS_MULTIPROC_DIR")
    if not directory:
        return []
    try:
        return list(MultiProcessCollector.merge(map(str, Path(directory).glob("*.db"))))  # type: ignore[no-untyped-call]
    except Exception as error:  # A corrupt file raises almost anything, and must not hide the worker's metrics.
        LOG.warning("Cannot read the metrics in PROMETHEUS_MULTIPROC_DIR: %r", error)
        return []


class _StaticCollector(Collector):
    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> list[Metric]:
        return self._families
