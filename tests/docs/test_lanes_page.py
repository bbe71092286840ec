"""The diagrams in docs/how-to/lanes.md show the order in which a real server starts jobs."""

import re
from collections.abc import Iterator
from xml.etree import ElementTree

import pytest

from echomq import EchoMQ
from echomq.protocol import Claimed, Taken
from echomq.protocol.keys import QueueKeys
from echomq.queues.jobs_sync import Jobs
from tests.docs.pages import ROOT
from tests.support.connection import RawConnection
from tests.support.servers import RealServer

SVG = "{http://www.w3.org/2000/svg}"


@pytest.mark.parametrize("path", ["images/lanes.svg", "images/take.svg"])
def test_diagram_is_accessible_and_self_contained(path: str) -> None:
    text = (ROOT / "docs" / path).read_text(encoding="utf-8")
    svg = ElementTree.fromstring(text)

    assert svg.findtext(f"{SVG}title")
    assert svg.findtext(f"{SVG}desc")
    assert not re.search(r"href|<script|<image|@import|url\((?!#)", text), "the SVG must be self-contained"
    # The text is dark, so dark themes need an opaque background.
    background = svg.find(f"{SVG}rect")
    assert background is not None
    assert background.get("fill") == "#f8fafc"


def start_order(path: str) -> list[str]:
    """Return the job labels in the diagram's start-order row."""
    last = (ROOT / "docs" / path).read_text(encoding="utf-8").partition("<!-- start order -->")[2]
    return re.findall(r'class="job"[^>]*>(\w+)<', last)


@pytest.fixture
def app(real_server: RealServer) -> Iterator[EchoMQ]:
    with EchoMQ(real_server.url) as app:
        yield app
    with RawConnection(real_server.unix_path) as connection:
        connection.execute("FLUSHDB")


def take(mail: Jobs, size: int) -> tuple[Claimed, ...]:
    taken = mail.consumer.take(lease_ms=30_000, size=size)
    assert isinstance(taken, Taken)
    return taken.jobs


def names(jobs: tuple[Claimed, ...]) -> list[str]:
    return [(claimed.payload or b"").decode() for claimed in jobs]


def test_rotation_diagram_matches_server(app: EchoMQ, keys: QueueKeys) -> None:
    mail, lanes = app.jobs(keys.queue), app.lanes(keys.queue)
    lanes.pause("dora")
    lanes.set_limits("emil", concurrency=2)
    mail.enqueue_many([b"e-running"] * 2, lane="emil")
    assert len(take(mail, 2)) == 2
    for lane, count in {"acme": 9, "bolt": 8, "cora": 1, None: 3, "dora": 3, "emil": 3}.items():
        first = "n" if lane is None else lane[0]
        mail.enqueue_many([f"{first}{number}".encode() for number in range(1, count + 1)], lane=lane)

    assert names(take(mail, 10)) == start_order("images/lanes.svg")


def test_weights_diagram_matches_server(app: EchoMQ, keys: QueueKeys) -> None:
    mail, lanes = app.jobs(keys.queue), app.lanes(keys.queue)
    lanes.set_weight("acme", 3)
    for lane in ("acme", "bolt"):
        mail.enqueue_many([f"{lane[0]}{number}".encode() for number in range(1, 20)], lane=lane)

    assert [name for size in (4, 2, 4) for name in names(take(mail, size))] == start_order("images/take.svg")
