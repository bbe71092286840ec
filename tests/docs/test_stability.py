"""Only what the guides teach, and the base protocol, is stable."""

import pytest

from tools.public_api import MODULES, exports, find_stable, taught_words


@pytest.fixture(scope="module")
def stable() -> set[str]:
    found = find_stable({each: module for module in reversed(MODULES) for each in exports(module).values()})
    return {each.name for each in found} | {f"{each.name}.{name}" for each, names in found.items() for name in names}


def test_prose_comments_and_commands_teach_no_names() -> None:
    guide = "Set `lane`, not delay.\n```py\njob.result(timeout=1)  # job.cancel()\n```\n```sh\nrun --at=1\n```\n"
    assert taught_words(guide) == {"lane", "result", "timeout"}


def test_taught_names_and_base_protocol_are_stable(stable: set[str]) -> None:
    assert {"Task.aenqueue", "JobHandle.result", "TaskOptions.timeout", "Jobs", "Claimed.token"} <= stable


def test_extensions_and_bookkeeping_are_provisional(stable: set[str]) -> None:
    assert not stable & {"WorkerInfo.deferrals", "WorkerInfo.fingerprint", "Token.claim_id"}
    assert not stable & {"AsyncJobs.shards", "AsyncConsumerClient.take", "Taken", "EchoMQ.schedules"}
    assert not stable & set(exports("echomq.integration"))
