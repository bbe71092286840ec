"""Tests for the IPC framing shared by task processes and the supervisor."""

import socket

import msgspec
import pytest

from echomq.worker.execution import ipc
from echomq.worker.subprocesses import describe_exit


def test_frames_round_trip_until_connection_closes() -> None:
    sender, receiver = socket.socketpair()
    frames = ipc.FrameBuffer()
    with receiver:
        with sender:
            sender.sendall(ipc.encode_frame("one") + ipc.encode_frame([2]) + ipc.encode_frame("truncated")[:-1])
        assert [msgspec.msgpack.decode(frames.recv(receiver)) for _ in range(2)] == ["one", [2]]
        with pytest.raises(EOFError):
            frames.recv(receiver)


def test_frame_may_arrive_in_pieces() -> None:
    frames, frame = ipc.FrameBuffer(), ipc.encode_frame("one")
    for byte in frame:
        assert frames.pop() is None
        frames.feed(bytes([byte]))
    assert frames.pop() == bytearray(msgspec.msgpack.encode("one"))


def test_oversized_frame_is_rejected_on_both_sides(monkeypatch: pytest.MonkeyPatch) -> None:
    frames = ipc.FrameBuffer()
    frames.feed(ipc.encode_frame("x" * 20))
    monkeypatch.setattr(ipc, "MAX_FRAME_BYTES", 10)
    with pytest.raises(ValueError, match="IPC limit"):
        frames.pop()
    with pytest.raises(ValueError, match="IPC limit"):
        ipc.encode_frame("x" * 20)


@pytest.mark.parametrize(
    ("returncode", "expected"),
    [(3, "exited with code 3"), (-9, "was killed by SIGKILL"), (-99, "was killed by signal 99")],
)
def test_describe_exit(returncode: int, expected: str) -> None:
    assert describe_exit(returncode) == expected
