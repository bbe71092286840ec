"""One queue on one body, and the sentences in which the contract tests speak."""

from typing import TypeVar

import pytest
from msgspec.structs import replace

from echomq.errors import EchoMQError, WrongTypeError
from echomq.protocol.call import Arg, Call, ErrorReply, Reply
from echomq.protocol.keys import QueueKeys
from tests.support.body import Body
from tests.support.state import Seed, State

__all__ = ["Case", "with_args"]

Answer = TypeVar("Answer")


def with_args(call: Call[Answer], *args: Arg) -> Call[Answer]:
    """Return the call with these arguments in place of its own: what a speaker of the published protocol sends."""
    return replace(call, args=args)


class Case:
    """State before, call, answer, whole state after."""

    def __init__(self, body: Body, keys: QueueKeys) -> None:
        self.body = body
        self.keys = keys

    def seed(self) -> Seed:
        """Return an empty seed of this queue."""
        return Seed(self.keys)

    def given(self, seed: Seed) -> None:
        """Begin with this state, and nothing else."""
        self.body.flush()
        self.body.load(seed.state())
        assert self.body.dump() == seed.state(), "the harness cannot load what it is given"

    def assert_step(self, call: Call[Answer], answer: Answer, after: Seed) -> None:
        """The call answers so, and the whole state is then this one."""
        assert self.body.run(call) == answer
        self.assert_state(after)

    def assert_no_change(self, call: Call[Answer], answer: Answer) -> None:
        """The call answers so and changes nothing."""
        before = self.body.dump()
        assert self.body.run(call) == answer
        assert self.body.dump() == before

    def assert_raises(self, call: Call[Answer], error: type[EchoMQError], *, match: str | None = None) -> None:
        """The call raises and changes nothing."""
        before = self.body.dump()
        with pytest.raises(error, match=match):
            self.body.run(call)
        assert self.body.dump() == before

    def assert_wrong_type(self, call: Call[Answer], *, match: str | None = None) -> None:
        self.assert_raises(call, WrongTypeError, match=match)

    def assert_reply(self, call: Call[Answer], reply: Reply) -> None:
        """The raw reply is this one; an error reply is compared by its whole text."""
        got = self.body.reply(call)
        if isinstance(reply, ErrorReply):
            assert isinstance(got, ErrorReply)
            assert got.text == reply.text
        else:
            assert got == reply

    def assert_error_code(self, call: Call[Answer], word: str) -> None:
        """The raw reply is an error of this first word, and nothing changed."""
        before = self.body.dump()
        got = self.body.reply(call)
        assert isinstance(got, ErrorReply), got
        assert got.code == word
        assert self.body.dump() == before

    def assert_state(self, after: Seed | State) -> None:
        """The whole state is this one."""
        assert self.body.dump() == (after.state() if isinstance(after, Seed) else after)

    def assert_state_except_wakeups(self, after: Seed) -> None:
        """The whole state is this one, whatever wake-ups lie there."""
        state = self.body.dump()
        state.pop(self.keys.wake, None)
        assert state == after.state()

    def wake_tokens(self) -> tuple[int, ...]:
        """Return what the wake-ups that lie there are worth."""
        entry = self.body.dump().get(self.keys.wake)
        assert entry is None or isinstance(entry.value, tuple)
        return () if entry is None else tuple(int(token) for token in entry.value if isinstance(token, bytes))
