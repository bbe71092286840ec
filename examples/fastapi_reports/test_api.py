from fastapi.testclient import TestClient

from api import api
from echomq.testing import memory_app
from tasks import app


def test_report_counts_words() -> None:
    with memory_app(app) as jobs, TestClient(api) as client:
        job_id = client.post("/reports", json={"text": "to be or not to be"}).json()["id"]
        jobs.drain()
        assert client.get(f"/reports/{job_id}").json() == {"words": 6, "most_common": ["to", "be", "or"]}


def test_unknown_report_is_not_found() -> None:
    with memory_app(app), TestClient(api) as client:
        assert client.get("/reports/unknown").status_code == 404
