"""Tests for the framing of messages between processes."""

import socket

import msgspec
import pytest

from echomq._utils import framing


def test_frames_round_trip_until_connection_closes() -> None:
    sender, receiver = socket.socketpair()
    frames = framing.FrameBuffer()
    with receiver:
        with sender:
            sender.sendall(
                framing.encode_frame("one") + framing.encode_frame([2]) + framing.encode_frame("truncated")[:-1]
            )
        assert [msgspec.msgpack.decode(frames.recv(receiver)) for _ in range(2)] == ["one", [2]]
        with pytest.raises(EOFError):
            frames.recv(receiver)


def test_frame_may_arrive_in_pieces() -> None:
    frames, frame = framing.FrameBuffer(), framing.encode_frame("one")
    for byte in frame:
        assert frames.pop() is None
        frames.feed(bytes([byte]))
    assert frames.pop() == bytearray(msgspec.msgpack.encode("one"))


def test_oversized_frame_is_rejected_on_both_sides() -> None:
    frames = framing.FrameBuffer(max_bytes=10)
    frames.feed(framing.encode_frame("x" * 20))
    with pytest.raises(ValueError, match="IPC limit"):
        frames.pop()
    with pytest.raises(ValueError, match="IPC limit"):
        framing.encode_frame("x" * 20, max_bytes=10)
