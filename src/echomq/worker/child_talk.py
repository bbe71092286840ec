"""The end of the link in a process that runs `cpu=True` tasks: what it hears from its worker, and says to it."""

import os
import socket
import threading
from collections.abc import Callable
from typing import Final, TypeVar

from echomq.worker.child_rest import has_streams
from echomq.worker.process_talk import (
    LENGTH_BYTES,
    RunRequest,
    RunResult,
    RunStarted,
    UpdateReply,
    UpdateRequest,
    encode_frame,
    length_of,
    read_to_process,
)
from echomq.worker.verdict import Outcome

__all__ = ["Talk"]

M = TypeVar("M", RunRequest, UpdateReply)

_NO_RUN: Final = 0
"""The number of no order: the worker counts them from 1."""

_OVER: Final = "the run of this job is over: a thread that it left behind cannot report"
_FORK: Final = "a fork of a task's process cannot report: only the process that the task began in can"


class Talk:
    """Hears orders and says what becomes of them, each message with the number of its order.

    Threads of a task may report while it runs, one at a time. A fork has the link as well, and must say nothing there.
    `on_gone` is called when there is no worker any more, and does not return.
    """

    def __init__(self, link: socket.socket, on_gone: Callable[[], None]) -> None:
        self._link = link
        self._on_gone = on_gone
        self._pid = os.getpid()
        self._number = _NO_RUN
        self._one_at_a_time = threading.Lock()

    @property
    def is_fork(self) -> bool:
        """Whether this is a fork of the process, however it was made: C code tells Python of none that it makes."""
        return os.getpid() != self._pid

    def next_order(self) -> RunRequest | None:
        """Wait for an order; None when the worker has closed the link."""
        order = self._receive(RunRequest)
        self._number = _NO_RUN if order is None else order.number
        return order

    def begin(self) -> None:
        """Say that the run begins now. Not to be called in a fork."""
        self._link.sendall(encode_frame(RunStarted(self._number)))

    def ask(self, say: UpdateRequest) -> UpdateReply:
        """Say something and return the answer, which is an error when it is not this process, or not now, to say it."""
        if self.is_fork:  # the lock may be held in it, by a thread that it has not
            return UpdateReply(error=_FORK)
        with self._one_at_a_time:
            if say.number != self._number:
                return UpdateReply(error=_OVER)
            self._link.sendall(encode_frame(say))
            told = self._receive(UpdateReply)
        if told is None:
            self._on_gone()
        assert told is not None
        return told

    def end(self, outcome: Outcome) -> None:
        """Say how the run has ended, after a report on its way. Raises `ValueError` for what is too large to be said.

        Not to be called in a fork.
        """
        frame = encode_frame(RunResult.of(self._number, outcome, has_streams=has_streams()))
        self._number = _NO_RUN  # before the lock, which a thread that reports again and again would hardly give away
        with self._one_at_a_time:
            self._link.sendall(frame)

    def _receive(self, wanted: type[M]) -> M | None:
        """Return the next message; None when the worker has closed the link."""
        length = self._read(LENGTH_BYTES)
        if not length:
            return None
        message = read_to_process(self._read(length_of(length)))
        if not isinstance(message, wanted):
            raise TypeError(f"the worker said {type(message).__name__} where a {wanted.__name__} is due")
        return message

    def _read(self, size: int) -> bytes:
        parts = bytearray()
        while len(parts) < size:
            part = self._link.recv(min(size - len(parts), 1 << 20))
            if not part:
                return b""
            parts += part
        return bytes(parts)
