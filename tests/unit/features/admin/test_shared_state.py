"""`app.shared()` and `app.ashared()` on the in-memory server, which follows the manual clock."""

from collections.abc import Iterator

import pytest

from echomq import EchoMQ
from echomq.protocol.shared.records import Election
from echomq.testing import MemoryApp, memory_app
from echomq.testing.clock import ManualClock


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ("unix:///nowhere/at/all.sock"), clock=ManualClock()) as test:
        yield test


def test_markers_span_batches_and_age(test: MemoryApp) -> None:
    markers = [str(number) for number in range(1001)]
    test.app.shared().add_markers("seen", markers)
    test.clock.advance(5)
    assert test.app.shared().get_markers("seen", [*markers, "other"]) == dict.fromkeys(markers, 5)


async def test_both_clients_draw_from_one_rate_limit(test: MemoryApp) -> None:
    assert test.app.shared().reserve_permit("api", "30/m") == 0
    assert await test.app.ashared().reserve_permit("api", "30/m") == 2


async def test_term_ends(test: MemoryApp) -> None:
    shared = test.app.ashared()
    await shared.campaign("boss", "a", ttl=10)
    assert await shared.campaign("boss", "b", ttl=10) == Election("a")
    test.clock.advance(10)
    assert await shared.campaign("boss", "b", ttl=10) == Election("b", is_new=True)
