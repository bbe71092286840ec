"""A suspect's run with the whole command must not share the memory with a process that is being replaced."""

import os
import signal

import pytest

from tests.faults.runtime.helpers import children_of, pid_in
from tests.faults.runtime.test_memory import Container, complete, container

__all__ = ["container"]

pytestmark = pytest.mark.slow


async def test_suspect_does_not_run_while_two_processes_hold_the_model(container: Container) -> None:
    flags = "--queues=video", "--process-pool-size=1", "--max-crashes=1", "--preload"  # Forks are ready sooner.
    async with container.start(*flags) as worker:
        suspect = await container.tasks.use_in_process.aenqueue(1, 0, str(container.gate))
        task_process = pid_in(await worker.wait_for_output("began"))
        [old] = children_of(worker.pid)
        container.hold.touch()
        worker.signal(signal.SIGUSR2)
        await worker.wait_for_output("loading", times=2)
        os.kill(task_process, signal.SIGKILL)
        await worker.wait_for_job_log("has to run alone", suspect.job_id)
        container.hold.unlink()
        await worker.wait_for_output("began", times=2)
        assert old not in children_of(worker.pid)
        container.gate.touch()
        await complete([suspect])
