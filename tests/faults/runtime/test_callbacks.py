"""The application's callbacks can neither stall a worker nor end it."""

import asyncio
import contextlib
from types import ModuleType

import pytest

from echomq.errors import DecodeError, JobCancelledError, JobFailedError
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, start_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("fault", ["slow", "raises"])
@pytest.mark.parametrize("redacts", [False, True], ids=["callbacks", "redaction hook"])
async def test_worker_goes_on_beside_a_faulty_callback(
    server: RealServer, callbacks: ModuleType, fault: str, redacts: bool
) -> None:
    # With a redaction hook, every failure is logged in a thread, which would hide a `__str__` on the event loop.
    cases = {"redact": lambda _: callbacks.thread.enqueue("to redact")} if redacts else callbacks.CASES
    hook = f"{callbacks.__name__}:redact" if redacts else ""
    async with (
        callbacks.producer,
        start_worker(server.url, app=f"{callbacks.__name__}:app", CALLBACK_FAULT=fault, ECHOMQ_REDACT=hook) as worker,
    ):
        pid = await (await callbacks.ping.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
        if not redacts:
            await worker.wait_for_output("called <on_enqueue>")
            await worker.wait_for_output("tick")
        for name, enqueue in cases.items():
            job = await asyncio.to_thread(enqueue, name)
            await worker.wait_for_output(f"called <{name}>")
            if name != "record_retry":  # That job leaves no record, so a wait that starts late would not find it.
                with contextlib.suppress(DecodeError, JobCancelledError, JobFailedError):
                    await job.aresult(timeout=WAIT_TIMEOUT_S)
            if name != "on_discard":
                await worker.wait_for_job_log("", job.job_id)
            assert await (await callbacks.ping.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S) == pid, name
            assert [line for line in worker.out if "stalled" in line] == []


async def test_hung_decoding_times_out_and_has_its_process_replaced(server: RealServer, callbacks: ModuleType) -> None:
    async with (
        callbacks.producer,
        start_worker(server.url, app=f"{callbacks.__name__}:app") as worker,
    ):
        job = await callbacks.producer.task_by_name("undecodable").options(max_attempts=1).aenqueue({})
        with pytest.raises(JobFailedError, match="JobTimeoutError"):
            await job.aresult(timeout=WAIT_TIMEOUT_S)
        await worker.wait_for_log("in __post_init__")
        await worker.wait_for_log("Worker started", times=2)
        await (await callbacks.ping.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
