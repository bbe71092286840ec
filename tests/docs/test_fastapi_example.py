"""The project in `examples/fastapi_reports`."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, environment, running_worker

CLIENT = """
from fastapi.testclient import TestClient
import api, test_api
test_api.test_report_counts_words()
test_api.test_unknown_report_is_not_found()
with TestClient(api.api) as client:
    url = "/reports/" + str(client.post("/reports", json={"text": "a b a"}).json()["id"])
    while (response := client.get(url)).status_code == 202:
        pass
    assert response.json() == {"most_common": ["a", "b"]}, response.text
"""


@pytest.mark.slow
def test_example_passes_its_tests_and_works_with_a_worker(tmp_path: Path) -> None:
    project = shutil.copytree(ROOT / "examples" / "fastapi_reports", tmp_path / "project")
    subprocess.run([sys.executable, "database.py"], cwd=project, timeout=120, check=True)
    with running_worker("echomq worker tasks:app", project, tmp_path / "home"):
        command = [sys.executable, "-c", CLIENT]
        subprocess.run(command, cwd=project, env=environment(tmp_path / "home"), timeout=120, check=True)
