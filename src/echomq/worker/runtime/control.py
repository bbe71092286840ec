"""The link between a supervisor and one of its processes: lines of JSON over a pair of sockets.

What the process sends are `ControlMessage`s; what the supervisor sends are questions, empty lines, each answered by a `HealthReport`.
The end of the link tells either side that the other one is gone, however it ended, so neither outlives the other.
"""

import contextlib
import os
import socket
import struct
import threading
from collections.abc import Callable, MutableMapping
from typing import Final, TypeAlias

import msgspec

from echomq.worker.runtime.exit import ExitReport
from echomq.worker.runtime.health import HealthReport

__all__ = [
    "LINE_BYTES_MAX",
    "VARIABLE",
    "ControlChannel",
    "ControlMessage",
    "Files",
    "Parting",
    "WorkerReady",
    "read_message",
    "written",
]

VARIABLE: Final = "ECHOMQ_WORKER_TETHER"
"""Names the descriptor of the link in the environment of a process. It is taken out there, so nobody inherits it."""

LINE_BYTES_MAX: Final = 64 * 1024 * 1024
_SEND_S: Final = 10


class WorkerReady(msgspec.Struct, frozen=True, tag="ready"):
    """The worker serves from here on."""


class Files(msgspec.Struct, frozen=True, tag="files"):
    """The files of the program, for who watches them."""

    paths: list[str]


class Parting(msgspec.Struct, frozen=True, tag="parting"):
    """The report of its stop: nothing comes after it."""

    farewell: ExitReport


ControlMessage: TypeAlias = WorkerReady | Files | Parting | HealthReport

_DECODER: Final = msgspec.json.Decoder(ControlMessage)


def read_message(line: bytes) -> ControlMessage:
    """Return what a line says. Raises `msgspec.DecodeError`."""
    return _DECODER.decode(line)


def written(message: ControlMessage) -> bytes:
    """Return a message as a line."""
    return msgspec.json.encode(message) + b"\n"


class ControlChannel:
    """The process's end of the link."""

    def __init__(self, end: socket.socket) -> None:
        self._end = end
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", _SEND_S, 0))

    @classmethod
    def of_environment(cls, environ: MutableMapping[str, str] = os.environ) -> "ControlChannel | None":
        """Return the link of this process; None if it has no supervisor."""
        text = environ.pop(VARIABLE, "")
        if not text.isdigit():
            return None
        end = socket.socket(fileno=int(text))
        end.set_inheritable(False)
        return cls(end)

    def tell(self, message: ControlMessage) -> None:
        """Send a message, within ten seconds. A supervisor that is gone misses it."""
        with contextlib.suppress(OSError):
            self._end.sendall(written(message))

    def listen(self, *, on_question: Callable[[], None], on_gone: Callable[[], None]) -> None:
        """Have a thread call `on_question` for each question, and `on_gone` when the supervisor is gone.

        Both are called in that thread.
        """

        def hear() -> None:
            with contextlib.suppress(OSError):
                while asked := self._end.recv(64):
                    for _ in range(asked.count(b"\n")):
                        on_question()
            on_gone()

        threading.Thread(target=hear, name="echomq-tether", daemon=True).start()
