"""What each data version has stored still runs to its end."""

import asyncio
import hashlib
from pathlib import Path

import pytest

from tests.upgrade import snapshot

pytestmark = pytest.mark.smoke

# The SHA-256 of each snapshot whose data version has been released. Users have such data, so these never change.
RELEASED = {
    "1-encrypted": "5e7b66f0a5108b6b117f96c0c9a4071af66f6e07611e6d9cf98af0afe358120f",
    "1-plain": "20d62788c2463a148033d5219368a32a97f60b7164d9ca873a6a7864a60e5010",
    "2-encrypted": "46a90dcbb76ab8403d5cab2f6b9430db967575bdb0b38296555e7ee1fe1395ae",
    "2-plain": "e1c22076619b6f134eb530791d129207f3b634c6c984df68c9e1c8416c1a1dab",
}
# Keys of the current data version that its snapshots lack. 0.2.0 only writes this one when it sends an outbox row.
UNRECORDED = {"zset {emq}:markers:outbox "}


@pytest.mark.parametrize("path", sorted(snapshot.DIRECTORY.glob("*.txt")), ids=lambda path: path.stem)
def test_unfinished_work_runs_to_its_end(path: Path, tmp_path: Path) -> None:
    with snapshot.restore(path, tmp_path) as (application, test):
        assert not application.tasks["unique"].enqueue("unique").is_new
        test.app.bulk().move(f"queue:{snapshot.MOVE_SOURCE.queue} state:pending", to="default")
        # Workers do this in the background, but a drain does not.
        backend = snapshot.backend_of(application)
        for relay in backend.create_relays():
            relay.step()
            assert relay.pending(10) == []
            relay.close()
        application.resume()
        asyncio.run(asyncio.wait_for(test.arun_for(6), 30))  # A job may wait forever for data that it cannot read.
        test.clock.advance(55)
        test.drain()

        application.check(timeout_s=1)
        notes = application.notes
        assert "tick cron" in notes
        assert notes.index("urgent") < notes.index("pending") < notes.index("delayed")
        assert notes.index("flow child") < notes.index("flow parent")


@pytest.mark.parametrize("path", snapshot.CURRENT, ids=lambda path: path.stem)
def test_new_keys_and_fields_need_a_new_data_version(path: Path, tmp_path: Path) -> None:
    """If this fails, see "Change what is stored" in docs/architecture.md."""
    recorded = snapshot.stored_names(snapshot.record(path, tmp_path))
    assert recorded == snapshot.stored_names(snapshot.read(path)) | UNRECORDED


@pytest.mark.parametrize("name", RELEASED)
def test_snapshot_of_a_release_is_unchanged(name: str) -> None:
    assert hashlib.sha256((snapshot.DIRECTORY / f"{name}.txt").read_bytes()).hexdigest() == RELEASED[name]


def test_snapshot_of_a_data_version_is_not_replaced() -> None:
    with pytest.raises(SystemExit):
        snapshot.main()
