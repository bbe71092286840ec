"""Tests of the installed package on Windows. README.md says how to run them."""

import os
import shutil
import sys
import uuid
from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a copy of the project, with no server."""
    if os.name != "nt":
        pytest.skip(f"on {sys.platform}, use `make test-windows`")
    monkeypatch.chdir(shutil.copytree(Path(__file__).with_name("project"), tmp_path / "my café"))
    for name in ("ECHOMQ_URL", "PYTHONUTF8", "PYTHONIOENCODING"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def url(_project: None, monkeypatch: pytest.MonkeyPatch) -> str:
    """Point the project at the server, with a namespace of its own."""
    url = os.environ.get("ECHOMQ_TEST_URL") or pytest.skip("set ECHOMQ_TEST_URL to a disposable server")
    monkeypatch.setenv("ECHOMQ_URL", url)
    monkeypatch.setenv("ECHOMQ_NAMESPACE", f"test{uuid.uuid4().hex[:8]}")
    return url
