"""The sidecar's log records in Celery's main process."""

import logging

import pytest

from echomq.contrib.celery import worker
from echomq.contrib.celery.ipc import Log


def test_failing_handler_is_reported_once(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    class Broken(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            raise OSError("password=" + "topsecret".upper())

    monkeypatch.setattr(worker, "_reported_log_errors", set())
    monkeypatch.setattr(logging.getLogger("echomq"), "handlers", [Broken()])
    for _ in range(2):
        worker._forward_log(Log("echomq.worker", logging.ERROR, "Renewal failed"))
    assert capfd.readouterr().err.count("OSError: password=[redacted]") == 1
