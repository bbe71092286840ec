"""The supervisor's end of a worker process's control channel."""

import asyncio
import socket
import subprocess
from unittest.mock import Mock

from echomq._utils.framing import RECV_BYTES, encode_frame
from echomq.engine.worker.siblings.table import SiblingTable
from echomq.features.admin.workers.control import DesiredState, ReportedControl
from echomq.supervisor.child import ChildProcess
from echomq.supervisor.config import RuntimeConfig
from echomq.supervisor.control import HealthRequest
from echomq.supervisor.exit import ExitReport


async def test_exit_report_is_read_after_a_message_to_the_exited_process_has_failed() -> None:
    supervisor_end, worker_end = socket.socketpair()
    worker_end.setblocking(False)
    siblings, report = SiblingTable.create(1), ExitReport(reason="signal received")
    with subprocess.Popen(["true"], start_new_session=True) as popen, supervisor_end, worker_end:  # noqa: ASYNC220
        process = Mock(expected_code={}, child=Mock(popen=popen, socket=supervisor_end))
        control = ReportedControl("id", DesiredState())
        child = ChildProcess(
            1, RuntimeConfig(app="tasks:app"), process, siblings=siblings, lock_fd=-1, control=control, listener=Mock()
        )
        watching = asyncio.create_task(child.watch())
        receiving = asyncio.create_task(asyncio.get_running_loop().sock_recv(worker_end, RECV_BYTES))
        while not receiving.done():  # Wait until the channel is open.
            child.send(HealthRequest())
            await asyncio.wait({receiving}, timeout=0.05)

        child.send(HealthRequest())
        worker_end.sendall(encode_frame(report))
        worker_end.close()
        child.send(HealthRequest())
        popen.wait()
        child.poll()
        await watching
        child.close()

    assert child.report == report
