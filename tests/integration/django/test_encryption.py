"""`manage.py echomq` in a project whose settings have encryption keys."""

import json

import pytest

from echomq import EchoMQ
from tests.integration.django.harness import Project
from tests.support.connection import RawConnection
from tests.support.dumps import contains, dump
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

KEYS = ["11" * 32, "hash:" + "22" * 32]
PAYLOAD = json.dumps({"task": "greet", "args": {"name": "Lovelace"}})


def test_commands_use_the_keys_of_the_settings(project: Project, valkey: RealServer) -> None:
    project.configure(ECHOMQ={"ENCRYPTION_KEYS": KEYS})
    project.environ["ECHOMQ_ENCRYPTION_KEYS"] = "none"  # The setting overrides it, as in the project's own processes.
    job_id = json.loads(project.manage("echomq", "job", "add", "default", PAYLOAD, "--json"))["job_id"]

    project.configure(ECHOMQ={"ENCRYPTION_KEYS": ",".join(KEYS)})
    project.manage("echomq", "schedule", "add", "default", "daily", "--payload", PAYLOAD, "--cron", "30 9 * * *")
    assert "Lovelace" in project.manage("echomq", "job", "show", job_id)

    with RawConnection(valkey.unix_path) as connection:
        assert not [key for key, values in dump(connection).items() if contains(b"\n".join(values), b"Lovelace")]
    with EchoMQ(valkey.url, encryption_keys=KEYS) as app:
        job = app.history().get(job_id, queues=["default"])
    assert job is not None
    assert job.arguments == {"name": "Lovelace"}
