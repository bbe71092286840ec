"""How a worker and its task processes report the stacks of their jobs."""

import asyncio
from unittest import mock

import pytest

from echomq import EchoMQ
from echomq.engine.worker.job import ActiveJob, JobProcess
from echomq.features.admin.reporting.stacks import StackReader
from echomq.protocol.records import Token
from tests.support.jobs import J1


def do_nothing() -> None: ...


@pytest.mark.parametrize("is_in_process", [False, True])
async def test_job_in_a_task_process_is_not_shown_with_the_stack_of_the_worker(
    caplog: pytest.LogCaptureFixture, is_in_process: bool
) -> None:
    job = ActiveJob(J1, Token(1), b"", None, queue="mail")
    app = EchoMQ()
    task = app.task(executor="process" if is_in_process else "thread")(do_nothing)
    job.set_request(app.registry.decode(task.message().payload()))
    job.asyncio_task, job.process = (None, mock.Mock(JobProcess)) if is_in_process else (asyncio.current_task(), None)
    reader = StackReader(lambda: [job], None)

    reader.log()
    (dumped,) = (await reader.dump()).jobs

    assert ["Job is running" in caplog.text, dumped.blocks_loop, bool(dumped.stack)] == [not is_in_process] * 3
