"""Cases for moves, and for the actions that require a state."""

from echomq.protocol import Cancelled
from echomq.protocol.jobs.calls import cancel_in_state, remove_in_state
from echomq.protocol.jobs.records import Removed, StateChanged
from echomq.protocol.keys import QueueKeys
from echomq.protocol.moves.calls import JobCopy, Movable, accept_move, begin_move, finish_move, get_move, list_moves
from echomq.protocol.states import StoredState
from tests.unit.protocol.cases.base import JOB, KEYS, OTHER_JOB, CallCase, call_case

__all__ = ["CASES"]

CASES: tuple[CallCase, ...] = (
    call_case(
        begin_move(KEYS, JOB, StoredState.DEAD, (QueueKeys("slow", "shop"), OTHER_JOB)),
        "$ .",
        (JOB, b"dead", OTHER_JOB, b"shop..slow"),
        (b"unique", "unique"),
        ([b"movable", [b"0123abcd"]], Movable(frozenset({"0123abcd"}))),
    ),
    call_case(
        accept_move(JobCopy(KEYS, JOB, b"dead", b"0", (b"group", b"red"))),
        f"$ moved_in:{JOB[:-2]} .",
        (JOB, b"dead", b"0", b"red", b"", 2, b"group", b"red"),
        (1, 1),
    ),
    call_case(finish_move(KEYS, JOB, OTHER_JOB), "$ dead .", (JOB, OTHER_JOB), (1, 1)),
    call_case(list_moves(KEYS, after=JOB), ".", (JOB,), ([OTHER_JOB.encode()], [OTHER_JOB])),
    call_case(get_move(KEYS, JOB), ".", (JOB,), (b"", None)),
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
