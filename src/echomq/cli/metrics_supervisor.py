"""The entry point of the supervisor process when `echomq worker` is run with `--metrics-port`.

The supervisor manages the worker processes and collects their metrics. This module gives it a function that renders
those metrics for Prometheus. The supervisor starts in a fresh interpreter to free the memory of the command line
libraries, so this module must not import them.
"""

import os
from functools import partial

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from echomq.observability.application_metrics import (
    DIRECTORY_VARIABLE,
    ApplicationMetrics,
    collect_application_metrics,
)
from echomq.observability.prometheus import worker_families
from echomq.supervisor.launcher import Launcher
from echomq.supervisor.main import main as supervise
from echomq.supervisor.metrics_report import MetricsReport


def main(launcher: Launcher, config_json: str) -> int:
    """Run the supervisor and return its exit code."""
    with collect_application_metrics() as application:
        if application is not None and not os.environ.get(DIRECTORY_VARIABLE):
            launcher.set_variable(DIRECTORY_VARIABLE, str(application.directory))
        return supervise(launcher, config_json, render_metrics=partial(_render, application))


def _render(application: ApplicationMetrics | None, report: MetricsReport) -> bytes:
    registry = CollectorRegistry()
    families = [*worker_families(report), *(() if application is None else application.read())]
    registry.register(_StaticCollector(families))
    return generate_latest(registry)


class _StaticCollector(Collector):
    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> list[Metric]:
        return self._families
