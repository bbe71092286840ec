"""Tests that need neither Valkey nor a worker. They add tenants to the database in DATABASE_URL."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any

import pytest
from fastapi.testclient import TestClient
from freezegun import freeze_time
from sqlalchemy import select, update

from api import api
from database import Base, Contact, Session, Upload, engine
from echomq.testing import MemoryApp, memory_app
from tasks import app

Base.metadata.create_all(engine)
CONTACTS = "name,email\nZoë,zoe@example.com\n"


@pytest.fixture(autouse=True)
def jobs() -> Iterator[MemoryApp]:
    with memory_app(app) as jobs:
        yield jobs


def sign_up(timezone: str = "UTC") -> TestClient:
    client = TestClient(api)
    client.post("/tenants", json={"name": "Acme", "timezone": timezone}).raise_for_status()
    return client


def upload(client: TestClient, content: bytes) -> Any:
    return client.post("/imports?filename=contacts.csv", content=content)


def find_contacts(job_id: str) -> list[Contact]:
    with Session() as session:
        return list(session.scalars(select(Contact).join(Upload).where(Upload.job_id == job_id).order_by(Contact.row)))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
def test_imports_a_file_as_a_spreadsheet_saves_it(jobs: MemoryApp, encoding: str, delimiter: str) -> None:
    text = '"Email"|Notes| Name\r\nzoe@example.com||"Zoë, ""Z""\nRay"\r\n||\r\nbo@example.com\r\nbo@example.com\r\n\r\n'
    job_id = upload(sign_up(), text.replace("|", delimiter).encode(encoding)).json()["job_id"]
    jobs.drain()
    assert [(each.row, each.name, each.email) for each in find_contacts(job_id)] == [
        (2, 'Zoë, "Z"\nRay', "zoe@example.com"),
        (4, "", "bo@example.com"),
        (5, "", "bo@example.com"),
    ]


@pytest.mark.parametrize(
    "content", [b"", b"name,phone\n", b'name,email\n"Bo,\nAl,\n', CONTACTS.encode("cp1252"), CONTACTS.encode("utf-16")]
)
def test_rejects_an_invalid_file(content: bytes) -> None:
    client = sign_up()
    assert upload(client, content).status_code == 422
    assert client.get("/overview").json()["upload"] is None


def test_rejects_a_large_file() -> None:
    assert upload(sign_up(), b"x" * 20_000_001).status_code == 413


def test_only_its_tenant_can_see_or_cancel_a_job(jobs: MemoryApp) -> None:
    owner, other = sign_up(), sign_up()
    job_id = upload(owner, CONTACTS.encode()).json()["job_id"]
    for client, path, status in ((other, job_id, 404), (TestClient(api), job_id, 401), (owner, "unknown%00", 404)):
        assert client.get(f"/jobs/{path}/events").status_code == status
        assert client.post(f"/jobs/{path}/cancel").status_code == status
    assert other.get("/overview").json()["upload"] is None
    assert app.handle(job_id).status().state == "pending"

    assert owner.post(f"/jobs/{job_id}/cancel").status_code == 202
    jobs.drain()
    assert '"cancelled"' in owner.get(f"/jobs/{job_id}/events").text
    assert find_contacts(job_id) == []


@pytest.mark.parametrize(
    ("timezone", "midnight", "hours"),
    [
        ("Asia/Tokyo", "2030-03-31T00:00+09:00", 24),
        ("Europe/Berlin", "2030-03-31T00:00+01:00", 23),  # The clocks skip 02:30.
        ("Europe/Berlin", "2030-10-27T00:00+02:00", 25),  # The clocks show 02:30 twice.
        ("America/Havana", "2030-03-10T00:00-05:00", 23),  # The clocks skip midnight.
    ],
)
def test_missed_reports_cover_their_own_days(jobs: MemoryApp, timezone: str, midnight: str, hours: int) -> None:
    start, second = datetime.fromisoformat(midnight), timedelta(seconds=1)
    end = start + timedelta(hours=hours)
    with freeze_time(start - timedelta(hours=12)):
        client = sign_up(timezone)
        job_id = upload(client, b"name,email\n" + b"Bo,bo@example.com\n" * 4).json()["job_id"]
        jobs.drain()
        with Session.begin() as session:
            times = zip(find_contacts(job_id), (start - second, start, end - second, end), strict=True)
            session.execute(update(Contact), [{"id": each.id, "created_at": time} for each, time in times])

        jobs.clock.advance(timedelta(days=3))  # No worker runs for three nights.
        jobs.drain()

    assert client.get("/overview").json()["reports"] == [
        {"day": str(start.date() + timedelta(days=days)), "new_contacts": count}
        for days, count in ((1, 1), (0, 2), (-1, 1))
    ]
