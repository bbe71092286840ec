"""The control channel between the supervisor and a worker process.

The channel is a socket pair with the framing of `echomq.worker.execution.ipc`. The worker sends `WorkerReady`, one
`HealthReport` for each `HealthRequest`, and finally its `ExitReport`. It reads EOF if the supervisor dies for any
reason, and then shuts down.
"""

import contextlib
import os
import socket
import struct
import threading
from collections.abc import Callable
from typing import Final, Self, TypeAlias

import msgspec

from echomq.worker.execution.ipc import encode_frame, recv_frame
from echomq.worker.runtime.exit import ExitReport
from echomq.worker.runtime.health import HealthReport

__all__ = ["CONTROL_FD_VARIABLE", "ControlChannel", "ControlMessage", "HealthRequest", "WorkerReady"]


CONTROL_FD_VARIABLE: Final = "ECHOMQ_CONTROL_FD"
_SEND_TIMEOUT_S: Final = 10


class HealthRequest(msgspec.Struct, frozen=True, tag=True):
    """Requests a `HealthReport`. This is the only message that the supervisor sends."""


class WorkerReady(msgspec.Struct, frozen=True, tag=True):
    """Reports that the application is loaded and connected."""


ControlMessage: TypeAlias = WorkerReady | HealthReport | ExitReport


class ControlChannel:
    """The worker's end of the channel."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        # Unlike `settimeout`, this does not affect reads.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", _SEND_TIMEOUT_S, 0))

    @classmethod
    def from_environment(cls) -> Self | None:
        """Open the inherited channel and hide it from subprocesses. Return None if there is no supervisor."""
        fd = os.environ.pop(CONTROL_FD_VARIABLE, "")
        if not fd.isdigit():
            return None
        sock = socket.socket(fileno=int(fd))
        sock.set_inheritable(False)
        return cls(sock)

    def send(self, message: ControlMessage) -> None:
        """Send a message, dropping it if the supervisor is dead or unresponsive."""
        with contextlib.suppress(OSError):
            self._socket.sendall(encode_frame(message))

    def listen(self, *, on_health_request: Callable[[], None], on_disconnect: Callable[[], None]) -> None:
        """Start a thread that reads from the supervisor and invokes the callbacks."""

        def read_requests() -> None:
            with contextlib.suppress(OSError, EOFError):
                while True:
                    recv_frame(self._socket)
                    on_health_request()
            on_disconnect()

        threading.Thread(target=read_requests, name="echomq-control", daemon=True).start()
