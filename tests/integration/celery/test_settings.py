"""The start-up report, and its table in the documentation."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, Task
from kombu import Queue
from kombu.common import Broadcast

from echomq.contrib.celery.settings import DIFFERENCES, check_command, find_problems
from echomq.errors import ValidationError

pytestmark = pytest.mark.usefixtures("without_shared_tasks")

ENCRYPTED = {"broker_transport_options": {"encryption_keys": ["k" * 32, "hash:" + "h" * 32]}}


def create_app(**settings: Any) -> Celery:
    celery = Celery(set_as_current=False)
    celery.conf.update({"broker_transport": "echomq.contrib.celery:Transport", "broker_url": "redis://host"} | settings)
    return celery


def find(flags: dict[str, Any], **settings: Any) -> list[tuple[str, list[str]]]:
    """Leave out the last two notes, which apply to every application."""
    return [(found.level, found.names) for found in find_problems(create_app(**settings), flags)[:-2]]


def test_defaults_make_no_difference() -> None:
    assert find({"prefetch_multiplier": 4}) == []
    assert find({}, result_backend="redis://host") == find({}, result_backend="rpc://", **ENCRYPTED) == []


@pytest.mark.parametrize(
    ("settings", "level", "name"),
    [
        ({"broker_url": "redis+socket:///run/redis.sock"}, "error", "broker_url redis+socket://"),
        ({"broker_transport_options": {"record_arguments": True}}, "note", "record_arguments"),
        ({"broker_transport_options": {"queue_order_strategy": "proj:Cycle"}}, "warning", "queue_order_strategy"),
        ({"task_queues": [Queue("brief", expires=60)]}, "warning", "queue brief"),
        ({"task_protocol": 1}, "error", "task_protocol"),
        ({"task_queues": [Broadcast("news")]}, "warning", "queue news"),
        (ENCRYPTED | {"result_backend": "redis://:secret@host"}, "warning", "result_backend redis"),
        ({"broker_url": "rediss://host"}, "note", "broker_url rediss://"),
        ({"beat_schedule": {"a": {"task": "a", "schedule": 1}}}, "note", "PersistentScheduler"),
        ({"broker_transport_options": {"visibility_timeout": 1, "at_least_once": True}}, "note", "visibility_timeout"),
    ],
)
def test_setting_is_found(settings: dict[str, Any], level: str, name: str) -> None:
    assert find({}, **settings) == [(level, [name])]


def test_custom_strategy_is_an_error() -> None:
    celery = create_app()
    celery.register_task(type("Batched", (Task,), {"name": "batched", "Strategy": "proj:collect"}))
    assert find_problems(celery, {})[0][:2] == ("error", ["Strategy of batched"])


@pytest.mark.slow
@pytest.mark.parametrize(("broker", "code"), [("redis://unreachable.invalid", 0), ("amqp://unreachable.invalid", 1)])
def test_check_reads_the_command_and_names_the_applications_scheduler(tmp_path: Path, broker: str, code: int) -> None:
    (package := tmp_path / "proj").mkdir()
    (package / "__init__.py").touch()
    (package / "settings.py").write_text(
        "INSTALLED_APPS = ['django_celery_beat', 'proj']\nECHOMQ = {'ENCRYPTION_KEYS': 'unused'}\n"
        "CACHES = {'default': {'BACKEND': 'django.core.cache.backends.redis.RedisCache',"
        " 'LOCATION': 'redis://unreachable.invalid:6379/0'}}"
    )
    (package / "celery.py").write_text("from celery import Celery\napp = Celery('proj')")
    (package / "schedulers.py").write_text("class Conditional(Mixin, BaseDatabaseScheduler): ...")
    command = f"/usr/bin/celery -A proj -b {broker} worker -E -Q shard:1 --prefetch-multiplier 1"
    result = subprocess.run(
        [sys.executable, "-m", "echomq", "celery", "check", "--json", command],
        cwd=tmp_path,
        env=os.environ | {"DJANGO_SETTINGS_MODULE": "proj.settings"},
        stdout=subprocess.PIPE,
        check=False,
    )
    names = {name for row in json.loads(result.stdout)["differences"] for name in row["names"]}
    assert names >= {"proj.schedulers:Conditional", "worker_prefetch_multiplier", "queue shard:1", "ENCRYPTION_KEYS"}
    assert "stored data" in names
    assert ("CACHES['default']" in names) == broker.startswith("redis:")
    assert result.returncode == code


@pytest.mark.parametrize("command", ["python manage.py celery worker", "./start-worker.sh"])
def test_check_asks_for_the_application_behind_a_wrapper(command: str) -> None:
    with pytest.raises(ValidationError, match="does not name the application"):
        check_command(command)


def test_documentation_lists_the_differences() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/celery.md").read_text()
    table = page.partition("| Setting or feature | Report | Details |\n| --- | --- | --- |\n")[2].partition("\n\n")[0]
    rows = [f"| {row.subject} | {row.level.capitalize()} | {row.advice} |" for row in DIFFERENCES]
    assert table.splitlines() == rows
