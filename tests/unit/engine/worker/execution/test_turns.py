"""A default job without a task process waits for its turn in the worker process."""

import threading

from echomq.engine.worker.attempt.outcome import ReleaseAction
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.execution.thread_turns import ThreadTurns
from echomq.protocol import Completion
from tests.unit.engine.worker.execution.harness import ExecutorHarness, payload_for
from tests.unit.engine.worker.helpers import wait_until


async def test_job_that_is_released_stops_waiting_and_leaves_the_turn_to_the_next(harness: ExecutorHarness) -> None:
    harness.turns, gate = ThreadTurns(), threading.Event()
    payload = payload_for(harness.task("thread", lambda _: gate.wait()))
    first, second, third = (harness.start(payload) for _ in range(3))
    try:
        await wait_until(lambda: harness.executor.awaiting_process == {second, third})
        harness.executor.stop(second, Event.RELEASE)
        assert harness.executor.awaiting_process == {third}
    finally:
        gate.set()
    assert [type(await harness.action_for(job)) for job in (second, first, third)] == [
        ReleaseAction,
        Completion,
        Completion,
    ]
