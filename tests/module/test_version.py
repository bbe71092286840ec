"""The module's version changes with its code and with the scripts that it mirrors."""

import asyncio
import logging
import shutil
from pathlib import Path

import pytest

from echomq import EchoMQ
from echomq.connector.dispatch import MODULE_VERSION
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.protocol import Enqueued
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.keys import QueueKeys
from tests.support.connection import RawConnection
from tests.support.jobs import J1
from tests.support.servers import RealServer
from tools.module_version import ADVICE, DECLARATIONS, ROOT, declared_versions, increment, is_current, mirrored_scripts

SCRIPTS = ["return 1"]


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A copy of the version's declarations, recorded for `SCRIPTS`."""
    for name in DECLARATIONS:
        (tmp_path / name).parent.mkdir(parents=True)
        shutil.copy(ROOT / name, tmp_path / name)
    increment(tmp_path, SCRIPTS)
    return tmp_path


def test_version_was_incremented_after_the_last_change() -> None:
    if not is_current(ROOT, mirrored_scripts()):
        pytest.fail(ADVICE, pytrace=False)


def test_increment_updates_the_module_and_the_client(checkout: Path) -> None:
    assert declared_versions(checkout) == [MODULE_VERSION + 1] * 2
    assert is_current(checkout, SCRIPTS)
    shutil.copy(ROOT / DECLARATIONS[1], checkout / DECLARATIONS[1])
    assert not is_current(checkout, SCRIPTS)


def test_changed_script_needs_a_new_version(checkout: Path) -> None:
    assert is_current(checkout, ["-- A comment.\nreturn 1"])
    assert not is_current(checkout, ["return 2"])


def test_changed_c_code_needs_a_new_version(checkout: Path) -> None:
    header = checkout / "module" / "src" / "new.h"
    header.write_text("/* A comment. */\n", encoding="utf-8")
    assert is_current(checkout, SCRIPTS)
    header.write_text("#define LIMIT 1\n", encoding="utf-8")
    assert not is_current(checkout, SCRIPTS)


@pytest.mark.parametrize("offset", [-1, 0, 1], ids=["older", "same", "newer"])
def test_client_only_uses_a_module_of_its_own_version(
    server: RealServer, connection: RawConnection, keys: QueueKeys, monkeypatch: pytest.MonkeyPatch, offset: int
) -> None:
    monkeypatch.setattr("echomq.connector.dispatch.MODULE_VERSION", MODULE_VERSION + offset)
    connection.execute("CONFIG", "RESETSTAT")
    with SyncConnector(ConnectionOptions(url=server.url)) as client:
        assert client.run(enqueue(keys, J1, b"x")) == Enqueued(J1)
    assert ("cmdstat_EMQ.ENQUEUE" in repr(connection.execute("INFO", "commandstats"))) == (offset == 0)


@pytest.mark.parametrize("offset", [0, 1], ids=["same", "other"])
async def test_process_warns_once_about_a_module_of_another_version(
    server: RealServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, offset: int
) -> None:
    monkeypatch.setattr("echomq.connector.dispatch.MODULE_VERSION", MODULE_VERSION + offset)
    monkeypatch.setattr("echomq.connector.dispatch._reported_versions", {})

    for _ in range(2):
        async with EchoMQ(server.url) as app:
            await app.ajobs("mail").enqueue(b"x")
            await asyncio.to_thread(app.jobs("mail").enqueue, b"x")

    logged = [(record.levelno, record.args) for record in caplog.records if record.module == "dispatch"]
    assert logged == ([(logging.WARNING, (MODULE_VERSION, MODULE_VERSION + offset))] if offset else [])
