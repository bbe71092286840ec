"""The start-up report, and its table in the documentation."""

from pathlib import Path
from typing import Any

import pytest
from celery import Celery, bootsteps
from kombu import Queue
from kombu.common import Broadcast

from echomq.contrib.celery.internals import SETTING_DEFAULTS
from echomq.contrib.celery.settings import LIMITATIONS, SUPPORTED, find_problems


def create_app(**settings: Any) -> Celery:
    celery = Celery(set_as_current=False)
    celery.conf.update({"broker_transport": "echomq.contrib.celery:Transport", "broker_url": "redis://host"} | settings)
    return celery


def test_defaults_are_supported() -> None:
    assert find_problems(create_app()) == []


@pytest.mark.parametrize(
    ("settings", "name", "is_fatal"),
    [
        ({"broker_transport": None}, "transport redis", True),
        ({"broker_url": "redis+socket:///run/redis.sock"}, "transport redis", True),
        ({"task_protocol": 1}, "task_protocol", True),
        ({"task_queues": [Broadcast("news")]}, "queue news", True),
        ({"task_queues": [Queue("mail", queue_arguments={"x-max-length": 1})]}, "arguments of queue mail", False),
        ({"broker_transport_options": {"visibility_timeout": 1, "at_least_once": True}}, "visibility_timeout", False),
        ({"task_send_sent_event": True}, "task_send_sent_event", False),
    ],
)
def test_unsupported_setting_is_found(settings: dict[str, Any], name: str, is_fatal: bool) -> None:
    assert [(found.names, found.is_fatal) for found in find_problems(create_app(**settings))] == [([name], is_fatal)]


def test_unsupported_code_is_found() -> None:
    celery = create_app(worker_pool="threads")
    celery.steps["worker"].add(type("Probe", (bootsteps.Step,), {"name": "Probe"}))
    celery.task(name="batched", Strategy="batches:strategy", soft_time_limit=1, shared=False)(create_app)
    names = [name for problem in find_problems(celery) for name in problem.names]
    assert names == ["Strategy of batched", "bootstep Probe", "soft_time_limit of batched"]


def test_every_broker_and_worker_setting_is_supported_or_reported() -> None:
    names = {name for name in SETTING_DEFAULTS if name.startswith(("broker_", "worker_", "event_", "control_"))}
    assert names - {name for row in LIMITATIONS for name in row.settings} == SUPPORTED & names


def test_documentation_lists_the_limitations() -> None:
    page = (Path(__file__).parents[3] / "docs/how-to/celery.md").read_text()
    table = page.partition("| Setting or feature | Report | Details |\n| --- | --- | --- |\n")[2].partition("\n\n")[0]
    rows = [f"| {row.subject} | {'Error' if row.is_fatal else 'Warning'} | {row.advice} |" for row in LIMITATIONS]
    assert table.splitlines() == rows
