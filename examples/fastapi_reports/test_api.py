from fastapi.testclient import TestClient

from api import api
from database import Base, engine
from echomq.testing import memory_app
from tasks import app

Base.metadata.create_all(engine)


def test_report_counts_words() -> None:
    with memory_app(app) as jobs, TestClient(api) as client:
        report_id = client.post("/reports", json={"text": "to be or not to be"}).json()["id"]
        assert client.get(f"/reports/{report_id}").status_code == 202
        jobs.drain()
        assert client.get(f"/reports/{report_id}").json() == {"most_common": ["to", "be", "or"]}


def test_unknown_report_is_not_found() -> None:
    with memory_app(app), TestClient(api) as client:
        assert client.get("/reports/0").status_code == 404
