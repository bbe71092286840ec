"""Large arguments are decoded just before the call, and freed right after it."""

import threading
import weakref
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

import pytest

from echomq.engine.worker.attempt.outcome import BuryAction, ReleaseAction
from echomq.protocol import Completion
from tests.unit.engine.worker.execution.harness import ExecutorHarness, payload_for, stub_attempt_info

LARGE = "a" * 5_000

everywhere = pytest.mark.parametrize("is_async", [False, True])


@dataclass
class Document:
    text: str


def register(harness: ExecutorHarness, seen: list[weakref.ref[Document]], *, is_async: bool, **options: Any) -> Any:
    def read(document: Document) -> int:
        seen.append(weakref.ref(document))
        return len(document.text)

    async def aread(document: Document) -> int:
        return read(document)

    return harness.app.task(name="read", **options)(aread if is_async else read)


@everywhere
async def test_arguments_are_freed_before_the_acknowledgement(harness: ExecutorHarness, is_async: bool) -> None:
    seen: list[weakref.ref[Document]] = []
    job = harness.start(payload_for(register(harness, seen, is_async=is_async), Document(LARGE)))
    action = await harness.action_for(job)
    assert isinstance(action, Completion)
    assert action.result == b"5000"
    assert [reference() for reference in seen] == [None]


@everywhere
async def test_invalid_arguments_are_rejected_by_the_next_claim(
    harness: ExecutorHarness, monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    stub_attempt_info(monkeypatch, uncounted=1, unstarted_claims=1)
    task = register(harness, [], is_async=is_async)
    payload = payload_for(task, Document(LARGE)).replace(b'"%b"' % LARGE.encode(), b'["%b"]' % LARGE.encode())
    job = harness.start(payload)
    assert await harness.action_for(job) == ReleaseAction(unread=True)
    assert not job.has_started
    assert isinstance(await harness.run_payload(payload, attempt=2), BuryAction)


async def test_job_with_one_attempt_is_rejected_before_its_start_is_reported(harness: ExecutorHarness) -> None:
    task = register(harness, [], is_async=False, max_attempts=1)
    payload = payload_for(task, Document(LARGE)).replace(b'"%b"' % LARGE.encode(), b'["%b"]' % LARGE.encode())
    assert isinstance(await harness.run_payload(payload), BuryAction)


@pytest.mark.parametrize("compression", [None, "zlib"])
async def test_registered_type_is_not_decoded_on_the_event_loop(harness: ExecutorHarness, compression: Any) -> None:
    threads: list[threading.Thread] = []

    def decode(text: str) -> Fraction:
        threads.append(threading.current_thread())
        return Fraction(text)

    harness.app.register_type(Fraction, encode=str, decode=decode)

    @harness.app.task(compression=compression)
    async def take(value: Any, padding: list[int]) -> None:
        pass

    payload = payload_for(take, Fraction(1, 3), [number**3 for number in range(5_000)])
    threads.clear()
    assert isinstance(await harness.run_payload(payload), Completion)
    assert len(threads) == 1
    assert threads[0] is not threading.current_thread()
