"""Cases for moves, and for the actions that require a state."""

from echomq.protocol import Cancelled
from echomq.protocol.jobs.calls import cancel_in_state, remove_in_state
from echomq.protocol.jobs.records import Removed, StateChanged
from echomq.protocol.keys import QueueKeys
from echomq.protocol.moves.calls import accept_move, begin_move, finish_move, list_move_targets, read_move
from echomq.protocol.moves.records import JobCopy, Move
from echomq.protocol.states import StoredState
from tests.unit.protocol.cases.base import JOB, KEYS, OTHER_JOB, CallCase, call_case

__all__ = ["CASES"]

_ENTRY = [JOB.encode(), b"dead", b"0", [b"attempts", b"1"], [b"line"], [b"9", b"1-33", b"x"]]
_COPY = JobCopy(JOB, b"dead", b"0", (b"attempts", b"1"), (b"line",), (b"9", b"1-33", b"x"))

CASES: tuple[CallCase, ...] = (
    call_case(
        begin_move(KEYS, "t", QueueKeys("slow", "shop"), StoredState.DEAD, [JOB, OTHER_JOB]),
        "moves .",
        (b"t", b"shop..slow", b"dead", JOB, OTHER_JOB),
        ([_ENTRY, b"unique"], (_COPY, "unique")),
    ),
    call_case(
        accept_move(KEYS, "t", [_COPY]),
        "moved_in:t .",
        (JOB, b"dead", b"0", b"", 2, b"attempts", b"1", 1, b"line", 3, b"9", b"1-33", b"x"),
        ([JOB.encode()], (JOB,)),
    ),
    call_case(finish_move(KEYS, "t", [JOB]), "moves .", (b"t", JOB), (1, 1)),
    call_case(
        read_move(KEYS, after="s"), "moves .", (b"s",), ([], None), ([b"t", b"", [_ENTRY]], Move("t", None, (_COPY,)))
    ),
    call_case(list_move_targets(KEYS), "moved_to", (), ([], [])),
    call_case(
        cancel_in_state(KEYS, JOB, StoredState.PENDING),
        "$ pending active schedule dead .",
        (JOB, b"", b"pending"),
        ([b"cancelled"], Cancelled(JOB)),
        ([b"changed"], StateChanged(JOB)),
    ),
    call_case(
        remove_in_state(KEYS, JOB, StoredState.DEAD),
        "$ pending active schedule dead de:",
        (JOB, b"", b"dead"),
        (1, Removed(JOB)),
        ([b"changed"], StateChanged(JOB)),
    ),
)
