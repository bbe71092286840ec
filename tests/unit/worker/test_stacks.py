"""How a worker and its task processes report the stacks of their jobs."""

import asyncio
import mmap
from contextvars import Context
from unittest import mock

import pytest

from echomq.protocol.records import Token
from echomq.worker.attempt.state import Event
from echomq.worker.execution.ipc import STOP_EVENTS, SharedFlag
from echomq.worker.execution.process_main import _report_stack
from echomq.worker.execution.process_pool import TaskProcess
from echomq.worker.job import CURRENT_JOB, ActiveJob
from echomq.worker.services.stacks import StackReader
from tests.support.jobs import J1


@pytest.mark.parametrize("is_in_process", [False, True])
async def test_job_in_a_task_process_is_not_shown_with_the_stack_of_the_worker(
    caplog: pytest.LogCaptureFixture, is_in_process: bool
) -> None:
    job = ActiveJob(J1, Token(1), b"", None, queue="mail")
    job.asyncio_task, job.process = asyncio.current_task(), mock.Mock(TaskProcess) if is_in_process else None
    reader = StackReader(lambda: [job], [])

    reader.log()
    (dumped,) = (await reader.dump()).jobs

    assert ["Job is running" in caplog.text, dumped.blocks_loop, bool(dumped.stack)] == [not is_in_process] * 3


@pytest.mark.parametrize(
    ("event", "message"), [(Event.TIME_OUT, "Job exceeded its timeout"), (Event.CANCEL, "Job is running")]
)
def test_task_process_says_whether_it_logs_a_stack_because_of_a_timeout(
    caplog: pytest.LogCaptureFixture, event: Event, message: str
) -> None:
    variables = Context()
    variables.run(CURRENT_JOB.set, ActiveJob(J1, Token(1), b"", None, queue="mail"))
    with mmap.mmap(-1, mmap.PAGESIZE) as flags:
        flags[SharedFlag.STOP_EVENT] = STOP_EVENTS.index(event)
        variables.run(_report_stack, flags)
    assert message in caplog.text
