"""Setup and assertion helpers for contract tests."""

import re

import pytest
from msgspec.structs import replace

from echomq._utils.errors import WrongTypeError
from echomq.errors import EchoMQError
from echomq.protocol.call import Arg, Call, ErrorReply, Reply
from echomq.protocol.keys import QueueKeys
from tests.support.body import Body
from tests.support.state import Seed, State, to_reply

__all__ = ["Case", "with_args"]


def with_args[Verdict](call: Call[Verdict], *args: Arg) -> Call[Verdict]:
    """Replace a call's arguments, to send what the Python API would not."""
    return replace(call, args=args)


class Case:
    """One queue on one implementation. Assertions compare the entire database."""

    def __init__(self, body: Body, keys: QueueKeys) -> None:
        self.body = body
        self.keys = keys

    def seed(self) -> Seed:
        """Return an empty state builder for this queue."""
        return Seed(self.keys)

    def given(self, seed: Seed) -> None:
        """Replace the database with this state."""
        self.body.flush()
        self.body.load(seed.state())
        assert self.body.dump() == seed.state(), "the seed did not load correctly"

    def assert_step[Verdict](self, call: Call[Verdict], verdict: Verdict, after: Seed) -> None:
        """Assert the call's verdict and the resulting state."""
        assert self.body.run(call) == verdict
        self.assert_state(after)

    def assert_no_change[Verdict](self, call: Call[Verdict], verdict: Verdict) -> None:
        """Assert the call's verdict, and that it changes nothing."""
        before = self.body.dump()
        assert self.body.run(call) == verdict
        assert self.body.dump() == before

    def assert_raises[Verdict](
        self, call: Call[Verdict], error: type[EchoMQError], *, match: str | None = None
    ) -> None:
        """Assert that the call raises and changes nothing."""
        before = self.body.dump()
        with pytest.raises(error, match=match):
            self.body.run(call)
        assert self.body.dump() == before

    def assert_wrong_type[Verdict](self, call: Call[Verdict], *, match: str | None = None) -> None:
        self.assert_raises(call, WrongTypeError, match=match)

    def assert_names_corrupt_key[Verdict](self, call: Call[Verdict], key: bytes) -> None:
        """Assert that the call changes nothing, and raises an error that names the key."""
        self.assert_raises(call, EchoMQError, match=re.escape(f" {key.decode()} "))

    def assert_reply[Verdict](self, call: Call[Verdict], reply: Reply) -> None:
        """Assert the raw reply. Errors are compared by their full text."""
        actual = self.body.reply(call)
        if isinstance(reply, ErrorReply):
            assert isinstance(actual, ErrorReply)
            assert actual.text == reply.text
        else:
            assert actual == to_reply(reply)

    def assert_error_code[Verdict](self, call: Call[Verdict], code: str) -> None:
        """Assert that the call replies with this error code and changes nothing."""
        before = self.body.dump()
        actual = self.body.reply(call)
        assert isinstance(actual, ErrorReply), actual
        assert actual.code == code
        assert self.body.dump() == before

    def assert_state(self, after: Seed | State) -> None:
        """Assert the state of the entire database."""
        assert self.body.dump() == (after.state() if isinstance(after, Seed) else after)

    def assert_state_except_wakeups(self, after: Seed) -> None:
        """Like `assert_state`, but ignore the `wake` list."""
        state = self.body.dump()
        state.pop(self.keys.wake, None)
        assert state == after.state()

    def assert_state_except_share(self, after: Seed) -> None:
        """Like `assert_state`, but ignore the worker time that `take` has recorded, and the order of the ring."""
        state, expected, keys = self.body.dump(), after.state(), self.keys
        for key in (keys.share, keys.share_line, keys.share_idle):
            state.pop(key, None)
        rings = [sorted(map(str, each.pop(keys.ring).value)) if keys.ring in each else [] for each in (state, expected)]
        assert (state, rings[0]) == (expected, rings[1])

    def queued_wakeups(self) -> tuple[int, ...]:
        """Return the count of each queued wake-up."""
        entry = self.body.dump().get(self.keys.wake)
        assert entry is None or isinstance(entry.value, tuple)
        return () if entry is None else tuple(int(token) for token in entry.value if isinstance(token, bytes))
