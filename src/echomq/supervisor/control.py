"""The control channel between the supervisor and a worker process.

    supervisor                  worker process
                <-------------  WorkerReady
    Handover ---------------->                  once before the first fetch, and whenever a process was replaced
                <-------------  CredentialsUpdate   regularly, if the application has a credentials callback
                <-------------  DesiredState    when an operator pauses, resizes, drains or stops the worker
    ShutdownRequest --------->                  once for each phase of a shutdown
    HealthRequest ----------->
                <-------------  HealthReport
                <-------------  MetricsReport   every second and before exiting, with --metrics-port
                <-------------  ExitReport      or WorkerFailed; after a crash, neither

The channel is a socket pair with the framing of `echomq.features.task_processes.ipc`. Anything that the supervisor
must know about a blocked or crashed process is not sent here, but kept in shared memory (the `JobTable`).
"""

import contextlib
import socket
import struct
import threading
from collections.abc import Callable
from typing import Final

import msgspec

from echomq._utils.framing import FrameBuffer, encode_frame
from echomq.connector.credentials import Credentials
from echomq.connector.options import ConnectionOptions
from echomq.engine.worker.shutdown import ShutdownPhase
from echomq.features.admin.workers.control import DesiredState, ReportedControl
from echomq.supervisor.config import RuntimeConfig
from echomq.supervisor.exit import ExitReport
from echomq.supervisor.health import HealthReport
from echomq.supervisor.metrics_report import MetricsReport

CONTROL_VERSION: Final = 3
"""Increase this when a supervisor of the previous release would misread the messages or the shared memory."""
_SEND_TIMEOUT_S: Final = 10


class Assignment(msgspec.Struct, frozen=True):
    """What a new process has to know before it loads the application. It arrives as a file, not as a message.

    Attributes:
        config: The settings of the command.
        control: The id under which operators address the command, and what they have asked of it so far.
        index: The process's `ECHOMQ_PROCESS_INDEX`. A replacement gets the index of the process that it replaces.
        position: The process's row in the `SiblingTable`, the shared memory in which the processes see each other.
        supervisor_pid: The supervisor's pid. With `--preload`, the parent process may be the fork server instead.
        control_version: The supervisor's `CONTROL_VERSION`. A deployment may have upgraded echomq since it started.
    """

    config: RuntimeConfig
    control: ReportedControl
    index: int
    position: int
    supervisor_pid: int
    control_version: int


class HealthRequest(msgspec.Struct, frozen=True, tag=True):
    """Requests a `HealthReport`."""


class ShutdownRequest(msgspec.Struct, frozen=True, tag=True):
    """Asks the process to enter a shutdown phase.

    `reason` appears in the process's `ExitReport`. It is None if a signal or an operator has caused the request.
    `is_own_choice` means that nobody has asked the supervisor for a drain, so that `Context.stopping` is not set.
    """

    phase: ShutdownPhase
    reason: str | None = None
    is_own_choice: bool = False


class TimedOutJob(msgspec.Struct, frozen=True):
    """An attempt that timed out in a process that has since exited.

    `reason` is None if the job exceeded its own timeout. Otherwise it is the error to record, for example that the job
    blocked the event loop beyond the timeout of another job.
    """

    key_prefix: bytes
    job_id: str
    token: bytes
    """From `Token.encode`."""
    reason: str | None


class Handover(msgspec.Struct, frozen=True, tag=True):
    """Asks a process to fail the timed-out attempts of an exited process.

    The supervisor cannot do that itself, because it has no retry policies or hooks. This is also the reply to
    `WorkerReady`, usually with no jobs.
    """

    jobs: list[TimedOutJob]


class WorkerReady(msgspec.Struct, frozen=True, tag=True):
    """Reports that the worker has started, and where its jobs are."""

    connection: ConnectionOptions
    key_prefixes: list[bytes]
    """The `QueueKeys.base` of each queue, by its number in the `JobTable`."""
    has_credentials_callback: bool = False
    fork_server_pid: int | None = None
    """With `--preload`, the parent of the process's task processes."""
    embedded_dir: str | None = None
    """The state directory of the embedded server, if the process uses that server."""


class WorkerFailed(msgspec.Struct, frozen=True, tag=True):
    """Reports that the process is exiting because of an error of its own, such as a rejected password."""


class CredentialsUpdate(msgspec.Struct, frozen=True, tag=True):
    """Passes on the result of the credentials callback, which the supervisor cannot call because it is user code."""

    credentials: Credentials


SupervisorMessage = HealthRequest | Handover | ShutdownRequest
WorkerMessage = (
    WorkerReady | CredentialsUpdate | DesiredState | HealthReport | MetricsReport | ExitReport | WorkerFailed
)


class ControlChannel:
    """The worker's end of the channel. It stays open until the process exits, for a late second Ctrl-C."""

    def __init__(self, fd: int) -> None:
        self._socket = socket.socket(fileno=fd)
        self._socket.set_inheritable(False)
        self._socket.settimeout(None)  # The application may have set a default.
        self._send_lock = threading.Lock()  # The force-exit timer sends from its own thread.
        # Limit how long a send can block. `settimeout` would limit the reads too.
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", _SEND_TIMEOUT_S, 0))

    def send(self, message: WorkerMessage) -> None:
        """Send a message, dropping it if the supervisor is dead or unresponsive."""
        with self._send_lock, contextlib.suppress(OSError):
            self._socket.sendall(encode_frame(message))

    def listen(self, on_message: Callable[[SupervisorMessage], None]) -> None:
        """Start a thread that passes the supervisor's messages to a callback."""
        frames, decode = FrameBuffer(), msgspec.msgpack.Decoder(SupervisorMessage).decode

        def read_messages() -> None:
            with contextlib.suppress(OSError, EOFError):
                while True:
                    on_message(decode(frames.recv(self._socket)))

        threading.Thread(target=read_messages, name="echomq-control", daemon=True).start()
